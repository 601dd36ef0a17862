"""`cancel --all --everywhere --user` ends nothing of other users, and says what it could not reach."""

from unittest import mock

import pytest
from shoal.agent.cli.commands.jobs.admin_cancel import cancel_all_work_of_user
from shoal.agent.errors import NoMatch, NoPermission, Unreachable


def agent_with(claims=(), waiters=(), unanswered=(), level="admin", **errors):
    """Takes rows as (user, id, node). `errors`: what the cancel of an id raises."""

    def rows(given):
        keys = "user", "claim_id", "node_id"
        return [dict(zip(keys, row, strict=True), holder=row[2], holder_name=row[2]) for row in given]

    def call(name, arguments):
        if name == "claims":
            return {"claims": rows(claims), "waiters": rows(waiters), "unanswered": [{"name": n} for n in unanswered]}
        if error := errors.get(arguments["claim_id"]):
            raise error
        agent.ended.append((arguments["claim_id"], arguments["node"]))
        return {"was": "claim", "limit_s": None}

    agent = mock.Mock(call=call, ended=[], hello=lambda: {"level": level})
    agent.workers().supervisors = ()
    return agent


def test_claim_id_shared_with_another_user_is_cancelled_only_where_unambiguous(capsys):
    agent = agent_with(
        claims=[("bob", "train", "a"), ("ann", "train", "b"), ("ann", "pair.0", "a")],
        waiters=[("bob", "pair", "a"), ("bob", "next", "b")],
    )
    assert cancel_all_work_of_user(agent, "bob")[1] == 4
    assert agent.ended == [("next", "b"), ("train", "a")]
    assert "pair is left alone" in capsys.readouterr().err


def test_failed_cancellation_is_reported_and_does_not_stop_the_remaining_cancellations(capsys):
    claims = [("bob", name, "a") for name in ("over", "far", "near")]
    agent = agent_with(claims, unanswered=["c"], over=NoMatch("ended"), far=Unreachable("a is silent"))
    rows, code = cancel_all_work_of_user(agent, "bob")
    assert ([row["id"] for row in rows], code) == (["near"], 4)
    errors = capsys.readouterr().err
    assert ("a is silent" in errors, "c did not answer" in errors, "ended" in errors) == (True, True, False)


def test_only_an_administrator_may_cancel_all_work_of_another_user():
    with pytest.raises(NoPermission):
        cancel_all_work_of_user(agent_with([("bob", "train", "a")], level="write"), "bob")

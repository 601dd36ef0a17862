"""What the lists of jobs say about evictions, and which job `cancel --requeue` takes an id to mean."""

import getpass
from types import SimpleNamespace
from unittest import mock

import pytest
from shoal.agent.cli.commands.jobs import all_users, listing
from shoal.agent.cli.commands.jobs.requeue import requeue_job
from shoal.agent.errors import NoMatch, NoPermission, UsageError

ME = getpass.getuser()
PREEMPTIBLE = {"yields": "preemptible"}


def claim(job, user=ME, holder="alpha", **fields):
    """Returns the claim of a job that was submitted on `holder`, and runs on beta."""
    identity = {"claim_id": f"{user}-{job}-{holder}", "fence": 1, "job": job, "user": user, "note": ""}
    nodes = {"holder": holder, "holder_name": holder, "node_id": "beta", "name": "beta"}
    return identity | nodes | {"gpus": [0], "gpu_share": 1, "since_s": 5} | fields


def reason_for_everyone(claims, waiters=()):
    (row,) = all_users.summarise_claims_by_job(claims, waiters)
    return dict(all_users._COLUMNS)["REASON"](row)


def reason_for_owner(claims, **shown):
    row = {"id": "7", "counts": {"running": 1}, "is_array": "_" in claims[0]["job"]}
    row["shown"] = {"id": "7", "state": "running", "reason": None} | shown
    listing._add_gpu_notes([row], SimpleNamespace(user_job_claims=claims, local_queue=SimpleNamespace(node_id="alpha")))
    return dict(listing._JOB_COLUMNS)["REASON"](row)


@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ([claim("7")], ""),
        ([claim("7", **PREEMPTIBLE)], "may be evicted: preemptible"),
        ([claim("7_0"), claim("7_1", yields="guarantee")], "7_1: may be evicted: beyond its user's guaranteed GPUs"),
        (
            [claim("7", yields_in_s=4, **PREEMPTIBLE)],
            "while idle, may be evicted in 4s for another user, and is then lost",
        ),
        (
            [claim("7", eviction="requeue", stopping="the claim 'a' was evicted from beta for job 2 of bob: it is so")],
            "being evicted from beta for job 2 of bob: it is so",
        ),
        ([claim("7", eviction="requeue", stopping="the claim 'a' has reached its time limit")], "being evicted"),
    ],
)
def test_everyone_reads_what_the_owner_reads(claims, reason):
    assert (reason_for_owner(claims), reason_for_everyone(claims)) == (reason, reason)


def test_reason_of_an_array_keeps_running_and_waiting_tasks_apart():
    claims = [claim(f"7_{task}", **PREEMPTIBLE) for task in range(3)]
    running = "7_0 and 2 more: may be evicted: preemptible"
    victim = {"id": "7_3", "state": "waiting", "reason": "attempt 1: evicted from beta by bob@beta; next"}
    assert reason_for_owner(claims, **victim) == f"{running} | waiting: 7_3 was evicted from beta by bob@beta; next"
    assert reason_for_everyone(claims, [claim("7_3", prospect="next")]) == f"{running} | waiting: next"


def requeue(typed_id, claims, user=None, level="admin", own_state=None):
    """Runs `cancel --requeue` on beta, where the caller's job of that id has `own_state`. Returns what it evicts."""
    evicted = []

    def call(name, arguments):
        if name == "cancel":
            evicted.append(arguments["claim_id"])
        return {"claims": claims}

    agent = mock.Mock(call=call, hello=lambda: {"level": level, "version": "0.20.0", "node_id": "beta"})
    summary = {"counts": {own_state: 1}, "is_array": False}
    queue = mock.Mock(exists=bool(own_state), call=lambda _: summary, list_tasks=lambda _: [])
    requeue_job(agent, mock.Mock(queue_of_job=lambda _: queue), typed_id, user)
    return evicted


def test_number_and_user_name_a_job_of_any_node_unless_there_are_several():
    ann, other = claim("13", "ann"), claim("13", "ann", "gamma")
    assert requeue("13", [ann, claim("13", "bob", "beta")], "ann") == ["ann-13-alpha"]
    assert requeue("13", [ann, claim("13", "ann", "beta")], "ann") == ["ann-13-beta"]
    with pytest.raises(UsageError) as refusal:
        requeue("13", [ann, other], "ann")
    assert refusal.value.hint == "write 13@alpha or 13@gamma"


@pytest.mark.parametrize(
    ("owner", "level", "own_state", "hint"),
    [
        ("bob", "write", "lost", "to run it again: shoal retry 3"),
        ("bob", "write", "waiting", None),
        ("bob", "admin", "done", "for the job of bob, an administrator writes 3@alpha"),
        ("bob", "write", None, "for the job of bob, an administrator writes 3@alpha"),
        (ME, "write", None, "for your job of another node, write 3@alpha"),
    ],
)
def test_bare_number_evicts_no_namesake_and_hints_at_the_likely_intent(owner, level, own_state, hint):
    with pytest.raises(NoMatch) as refusal:
        requeue("3", [claim("3_0", owner)], level=level, own_state=own_state)
    assert refusal.value.hint == hint


def test_claim_id_names_all_copies_of_an_exec_for_its_user_or_an_administrator():
    copies = [claim(None, "ann", claim_id=f"abc.{rank}") for rank in range(2)]
    assert requeue("abc", copies) == ["abc.0", "abc.1"]
    with pytest.raises(NoPermission):
        requeue("abc", copies, level="write")
    with pytest.raises(NoMatch, match="no running job of bob has the id 'abc'"):
        requeue("abc", copies, "bob")

"""Workers between two complete agents in this process, by every way in."""

import asyncio
import getpass
import pickle
from functools import partial

import attrs
import pytest
import trio
from shoal.agent import aio
from shoal.agent.client.values import Worker
from shoal.agent.errors import BadArgument
from shoal.placement import NodeState
from shoal.placement.index import workers

from tests.deadlines import PATIENCE


async def until(holds):
    with trio.fail_after(PATIENCE):
        while not holds():  # noqa: ASYNC110 - the agent has no event for it
            await trio.sleep(0.02)


def states(agent):
    return [worker.state for worker in agent.workers("embed")]


def test_worker_and_worker_row_have_the_same_fields():
    assert Worker._fields == workers.WorkerRow._fields


async def test_stable_order_keeps_routing_keys_on_a_suspect_worker(pair, monkeypatch):
    def owners(shoal, **how):
        return {shoal.workers("embed", key=str(key), **how)[0].state for key in range(40)}

    async with pair() as (ask, first, second):
        with first.published("embed", "a", "h:1"), second.published("embed", "b", "h:2"):
            await until(lambda: len(first.workers("embed")) == 2)
            roster = first._agent.parts.roster
            suspect = attrs.evolve(roster.view.named("two"), state=NodeState.SUSPECT)
            monkeypatch.setattr(roster, "_rebuild_record", lambda *_: None)
            roster._view = roster.view.replace(suspect)
            assert owners(first) == await ask(owners) == {"ready"}
            assert owners(first, stable=True) == await ask(partial(owners, stable=True)) == {"ready", "suspect"}
            with pytest.raises(BadArgument, match="stable"):
                owners(first, stable="yes")


async def test_every_kind_of_client_lists_the_same_workers(pair):
    def by_replica(client):
        with client.replica() as replica:
            return replica.workers("embed", key="user-42")

    async def by_asyncio(path):
        async with aio.Client(path) as client, client.replica() as replica:
            return [await each.workers("embed", key="user-42") for each in (client, replica)]

    async with pair() as (ask, first, second):
        with (
            first.published("embed", "a", "h:1", labels={"model": "small"}),
            second.published("embed", "a", "h:2"),
            second.published("embed", "b", "h:3"),
            second.published("embed", "c", "h:4", state="starting"),
            second.published("embed", "s", "-", state="supervising", labels={"count": 3}) as supervisor,
        ):
            await until(lambda: first.workers() == second.workers() and first.workers().supervisors)
            embedded = second.workers("embed", key="user-42")
            answers = [
                await ask(lambda client: client.workers("embed", key="user-42")),
                await ask(by_replica),
                *await ask(lambda client: asyncio.run(by_asyncio(client.socket_path))),
                pickle.loads(pickle.dumps(embedded)),
            ]
            assert [runtime.instance for runtime in first.show("two").runtimes] == ["a", "b"]
            answers.append(second.workers("embed", key="user-42", user=supervisor["user"]))
            answers.append(await ask(lambda client: client.workers("embed", key="user-42", user=supervisor["user"])))
            for none in (second.workers(user="other"), await ask(lambda client: client.workers(user="other"))):
                assert (none, none.supervisors) == ((), ())
            (service,) = (await ask(lambda client: client.services("embed")))["services"]
            assert (service["ready"], service["wanted"]) == (3, 3)
    for answer in answers:
        assert (answer, answer.supervisors, answer.picture.known) == (embedded, embedded.supervisors, 2)
    assert [worker.state for worker in embedded] == ["ready", "ready", "ready", "starting"]
    assert [(worker.node, dict(worker.labels)) for worker in embedded if worker.labels] == [("one", {"model": "small"})]
    assert [(each.user, each.labels["count"]) for each in embedded.supervisors] == [(supervisor["user"], 3)]
    assert supervisor["user"] == getpass.getuser()


async def test_worker_goes_from_starting_to_ready_to_draining_and_is_removed_with_its_claim(pair):
    async with pair() as (ask, first, second):
        await ask(lambda client: client.claim("c", node="two", gpus=1))
        with (
            pytest.raises(BadArgument, match="this node has no claim 'c'"),
            first.published("embed", "c", "h", claim_id="c"),
        ):
            pass
        with second.published("embed", "c", "h", claim_id="c", state="starting"):
            await until(lambda: states(first) == ["starting"])
            assert not first.find("runtime(embed)")
            with second.published("embed", "c", "h", claim_id="c"):
                await until(lambda: states(first) == ["ready"])
                assert (first.workers()[0].claim_id, first.find("runtime(embed)")[0].name) == ("c", "two")
                second.drain()
                await until(lambda: states(first) == ["draining"])
                await ask(lambda client: client.call("cancel", {"claim_id": "c"}))
                assert states(second) == []
                await until(lambda: states(first) == [])


async def test_invalid_name_or_key_gets_the_same_error_in_process_and_over_the_socket(pair):
    def refusals(client):
        for wrong in ({"name": "two words"}, {"name": ""}, {"name": 7}, {"key": 42}, {"key": "k" * 5000}):
            with pytest.raises(BadArgument, match=f"argument {next(iter(wrong))}: expected") as error:
                client.workers(**wrong)
            yield error.value.message

    async with pair() as (ask, first, _):
        assert await ask(lambda client: list(refusals(client))) == list(refusals(first))

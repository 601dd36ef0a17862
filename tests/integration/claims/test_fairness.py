"""The fair order between users, on real agents with a key."""

import itertools

import attrs
import pytest
import trio
from shoal.agent.api import caller
from shoal.agent.api.caller import Caller, Level

# Each user has another uid on each node, and only the name is the same.
NAMES = ("ada", "bob", "eve")
NODES = "abc"


@pytest.fixture(autouse=True)
def _users(monkeypatch):
    monkeypatch.setattr(caller, "_user_name", lambda uid: NAMES[uid % 10] if 7000 <= uid < 7100 else "")


@attrs.define
class Users:
    lab: object
    numbers: object = attrs.field(factory=itertools.count)

    async def call(self, user, node, call, /, **arguments):
        api, uid = self.lab[node]._agent.api, 7000 + 10 * NODES.index(node) + NAMES.index(user)
        return await api.run_here(api.call(call), arguments, Caller(uid, frozenset(), Level.WRITE))

    async def reserve(self, user, node, **more):
        asked = {"claim_id": f"{user}-{next(self.numbers)}", "gpus": 1, "wait_s": True, "ttl_s": 600, **more}
        return (await self.call(user, node, "reserve", **asked))["claims"][0]

    async def release(self, user, node, claim):
        await self.call(user, node, "release", claim_id=claim["claim_id"], node=claim["node_id"])

    def holds(self, user):
        return sum(claim.user == user for node in NODES for claim in self.lab.books(node).ledger)


async def test_two_sweeps_share_the_gpus_whatever_their_jobs_last_and_a_newcomer_is_next(open_lab):
    async with open_lab(has_key=True, **dict.fromkeys(NODES, 2)) as lab, trio.open_nursery() as sweeps:
        users, turns, free_since, ends, last_jobs = Users(lab), [], {}, [], []

        async def sweep(user, node, seconds):
            while True:
                claim = await users.reserve(user, node)
                await trio.sleep(seconds)
                # A turn begins when the GPU's last job ends. Under load, the handover is as long as a job.
                gpu, now = (claim["node_id"], *claim["gpus"]), trio.current_time()
                turns.append((user, free_since.get(gpu, 0), now))
                free_since[gpu] = now
                ends.extend([now] * (user == "ada"))
                if len(ends) >= 16:
                    last_jobs.append((user, node, claim))
                    return
                await users.release(user, node, claim)

        for node in NODES * 4:  # ada has long jobs, submits from all nodes, and is first
            sweeps.start_soon(sweep, "ada", node, 0.5)
        await lab.until(lambda: users.holds("ada") == 6)
        for _ in range(7):
            sweeps.start_soon(sweep, "bob", "a", 0.05)
        await lab.until(lambda: len(last_jobs) == 6)
        begin, end = ends[5], ends[15]
        seconds = sum(max(0, min(end, to) - max(begin, since)) for user, since, to in turns if user == "ada")
        assert seconds / (end - begin) == pytest.approx(3, abs=1)

        async with trio.open_nursery() as newcomer:
            newcomer.start_soon(users.reserve, "eve", "c")
            await lab.until(lambda: all(any(it.user == "eve" for it in lab.books(node).line) for node in NODES))
            await users.release(*last_jobs[0])
            await lab.until(lambda: sum(map(users.holds, NAMES)) == 6)
            assert users.holds("eve") == 1
        sweeps.cancel_scope.cancel()


async def test_a_queue_keeps_its_turns_between_two_requests(open_lab, monkeypatch):
    monkeypatch.setattr("shoal.agent.api.claims.waiters._GAP_SECONDS", 60)
    async with open_lab(has_key=True, a=0, b=2, c=0) as lab, trio.open_nursery() as nursery:
        users, asked = Users(lab), {"gpus": 1, "wait_s": True, "detach": True}
        await lab.call("b", "claim", claim_id="first", gpus=2)

        async def task(claim_id, tasks):
            stream = lab["a"]._start_stream("reserve_held", {"claim_id": claim_id, "tasks": tasks, **asked})
            try:
                while not (await stream.receive(None)).get("ok"):
                    pass
            finally:
                await stream.close()

        async with trio.open_nursery() as queue:
            queue.start_soon(task, "one", 2)
            await lab.until(lab.waiting)
            await lab.call("b", "release", claim_id="first")
        assert not (await users.call("bob", "c", "reserve", claim_id="passer", gpus=1))["ok"]
        await task("two", 1)
        assert (lab.held(), lab.waiting()) == ({"b": ["one", "two"]}, set())
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("has_waited", "first"), [(True, "again"), (False, "other")])
async def test_an_age_is_believed_only_as_far_as_the_user_has_waited(open_lab, monkeypatch, has_waited, first):
    monkeypatch.setattr("shoal.agent.api.claims.coordinator.STARTING_SECONDS", 0)
    async with open_lab(has_key=True, a=1, b=0, c=0) as lab, trio.open_nursery() as nursery:
        users = Users(lab)
        await lab.call("a", "claim", claim_id="first", gpus=1)
        if has_waited:
            await users.call("ada", "b", "reserve", claim_id="earlier", gpus=1, wait_s=0.01)
        for user, more in (("bob", {"claim_id": "other"}), ("ada", {"claim_id": "again", "waited_s": 1000})):
            nursery.start_soon(lambda user=user, more=more: users.reserve(user, "b", **more))
            await lab.until(lambda more=more: more["claim_id"] in lab.waiting())
        await lab.call("a", "release", claim_id="first")
        await lab.until(lab.held)
        assert lab.held() == {"a": [first]}
        nursery.cancel_scope.cancel()

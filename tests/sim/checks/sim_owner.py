"""An owner switches up to four machines off and on, moves, reinstalls and forgets them, and rotates their key.

The model notes who has met whom, and holds the agents to "When machines meet again" in docs/behaviour/guarantees.md.
It reads none of their stored rows.
"""

import collections
import shutil

import attrs
import trio
from shoal.gossip.wire.keyring import key_id
from sim_machines import DAY, HOUR, MINUTE


@attrs.frozen
class Meeting:
    """The last time that one node was in a cluster with another, with the other's host and name, and its own host."""

    at: float
    host: str
    name: str
    own_host: str
    end: str = ""
    """"left" or "dead", if the other has stopped in this node's presence."""


class Owner:
    def __init__(self, lab, rng):
        self.lab, self.rng = lab, rng
        self.size = rng.choice((1, 2, 2, 2, 3, 3, 3, 4, 4))
        self.meetings = collections.defaultdict(dict)
        """By the id of a node, then by the id of the other."""
        self.removed = collections.defaultdict(set)
        """By the id of a node: the ids that were forgotten or reinstalled in its presence."""
        self.awaited_since = collections.defaultdict(dict)
        self.backups, self.restored_at = {}, collections.defaultdict(float)
        self.next_key = None
        """The key of an unfinished rotation."""
        self.is_settled = False

    async def live(self, steps=18):
        await self.lab.add(*"abcd"[: self.rng.randint(min(2, self.size), self.size)])
        await self.settle()
        for _ in range(steps):
            step, machine = self.draw()
            is_hasty = self.rng.random() < 0.25
            print(f"{trio.current_time():.0f} s: {step.__name__} {machine}{', and at once' * is_hasty}")
            await step(machine)
            self.is_settled = False
            await trio.sleep(0.3)
            if not is_hasty:
                await self.settle()
        await self.start_all(None)
        self.is_settled = False
        await self.settle()

    def draw(self):
        machines, on = self.lab.machines, self.lab.running
        off = [each for each in machines if each not in on]
        choices = [
            (self.start, 16, off),
            (self.start_all, 4, off),
            (self.shut_down, 12, on),
            (self.shut_down_all, 4, on),
            (self.lose_power, 6, on),
            (self.cut_all_power, 2, on),
            (self.restart, 4, on),
            (self.rename, 1, on),
            (self.move, 8, machines),
            (self.wait, 10, machines),
            (self.invite, 10, len(machines) < self.size and on),
            (self.forget, 5, off and on),
            (self.reinstall, 3, on and off),
            (self.rotate, 7, self.lab.key and on),
            (self.back_up, 4, off),
            (self.restore, 6, [each for each in off if each in self.backups]),
        ]
        possible = [choice for choice in choices if choice[2]]
        step, _, candidates = self.rng.choices(possible, [weight for _, weight, _ in possible])[0]
        return step, self.rng.choice(candidates)

    # The steps

    async def start(self, machine):
        if self.lab.key and key_id(self.lab.key) not in machine.key_ids:
            machine.key = self.lab.key  # the way back after a missed rotation
        await machine.start()
        for ids in self.removed.values():
            ids.discard(machine.node_id)
        for times in self.awaited_since.values():
            times.pop(machine.node_id, None)

    async def start_all(self, _machine):
        for machine in self.rng.sample(self.lab.machines, len(self.lab.machines)):
            if not machine.agent:
                await self.start(machine)

    async def shut_down(self, machine):
        self.note_end(machine, "left")
        await machine.shut_down()

    async def shut_down_all(self, _machine):
        async with trio.open_nursery() as nursery:
            for machine in self.lab.running:
                nursery.start_soon(self.shut_down, machine)
                await trio.sleep(self.rng.choice((0, 0.5, 5)))

    async def lose_power(self, machine):
        self.note_end(machine, "dead")
        await machine.lose_power()

    async def cut_all_power(self, _machine):
        for machine in self.lab.running:
            await self.lose_power(machine)

    async def restart(self, machine):
        await self.shut_down(machine)
        await self.start(machine)

    async def rename(self, machine):
        machine.name += "x"
        await self.restart(machine)

    async def move(self, machine):
        machine.move(self.rng.choice(self.lab.free_hosts()[:4]))  # often one that another machine has had
        print(f"  to {machine.host}")

    async def wait(self, _machine):
        await self.settle()
        await self.lab.skip(self.rng.choice((2 * HOUR, 12 * HOUR, 3 * DAY, 9 * DAY)))

    async def invite(self, _machine):
        await self.lab.add("abcd"[len(self.lab.machines)])

    async def forget(self, desk):
        await self.settle()
        gone = {*desk.members("dead", "left"), *desk.missed()} - {each.node_id for each in self.lab.running}
        if gone:
            node_id = self.rng.choice(sorted(gone))
            print(f"  {await desk.call('forget', node=node_id)}")
            await trio.sleep(10)
            for machine in desk.cluster():
                self.removed[machine.node_id].add(node_id)
            # A forgotten machine is promised nothing, and nothing is promised about it.
            self.meetings[node_id].clear()
            self.backups = {each: kept for each, kept in self.backups.items() if each.node_id != node_id}
            for meetings in (*self.meetings.values(), *(kept[0] for kept in self.backups.values())):
                meetings.pop(node_id, None)

    async def reinstall(self, machine):
        shutil.rmtree(machine.state)
        self.backups.pop(machine, None)
        machine.seeds, machine.key_ids = [self.lab.running[0].host], ()
        await self.start(machine)

    async def back_up(self, machine):
        files = {file: file.read_bytes() for file in machine.state.iterdir()}
        self.backups[machine] = {**self.meetings[machine.node_id]}, files, machine.key, machine.key_ids

    async def restore(self, machine):
        node_id = machine.node_id
        self.meetings[node_id], files, machine.key, machine.key_ids = self.backups.pop(machine)
        for file in machine.state.iterdir():
            file.unlink()
        for file, content in files.items():
            file.touch(0o600)
            file.write_bytes(content)
        self.removed[node_id], self.awaited_since[node_id] = set(), {}
        self.restored_at[node_id] = trio.current_time()
        await self.start(machine)

    async def rotate(self, desk):
        await self.settle()
        target = (await desk.call("keys_list"))["target"]
        if desk.cluster() != self.lab.running or target != (self.next_key and key_id(self.next_key)):
            return  # two rotations would compete
        self.next_key = self.next_key or self.rng.randbytes(32)
        awaited, not_awaited = await desk.rotate(self.next_key)
        print(f"  waits for {awaited}, but not for {not_awaited}")
        if not awaited:
            self.check_lockouts(desk, not_awaited)
            self.next_key = None

    def note_end(self, machine, end):
        for other in self.lab.running:
            meetings = self.meetings[other.node_id]
            if machine.node_id in meetings and machine in other.cluster():
                meetings[machine.node_id] = attrs.evolve(meetings[machine.node_id], end=end)

    # The checks

    async def settle(self):
        """Waits until the machines that must meet have met, and have had time to store that."""
        if self.is_settled:
            return
        deadline, before = trio.current_time() + 4 * MINUTE, None
        await trio.sleep(1)
        while True:
            problems, clusters = [*self.problems()], [each.cluster() for each in self.lab.running]
            if not problems and clusters == before:
                break
            assert trio.current_time() < deadline, problems
            before = None if problems else clusters
            await trio.sleep(2 if problems else 8)
        self.is_settled = True
        for machine in self.lab.running:
            self.note_meetings(machine)
            self.check_absent(machine)

    def problems(self):
        for machine in self.lab.running:
            shown = {(each.name, each.addr.partition(":")[0]) for each in machine.members("alive", "suspect").values()}
            if shown != {(each.name, each.host) for each in machine.cluster()} or machine.members("suspect"):
                yield f"{machine} shows {shown}"
            for other in self.lab.running:
                if other.cluster() != machine.cluster() and self.must_find(machine, other):
                    yield f"{machine} has not found {other}"

    def must_find(self, machine, other):
        if other in machine.cluster():
            return True
        is_understood = not self.lab.key or machine.agent.parts.keys.ring.in_use in other.agent.parts.keys.ring.ids
        if other.host in machine.seeds and is_understood:
            return True
        meeting = self.meetings[machine.node_id].get(other.node_id)
        if not self.lab.key or meeting is None or meeting.host != other.host:
            return False
        # The one exception: a machine that has left must search, but a restored backup can leave both waiting.
        is_restored = max(self.restored_at[machine.node_id], self.restored_at[other.node_id]) > meeting.at
        return not (is_restored and meeting.end == "left" and meeting.own_host == machine.host)

    def note_meetings(self, machine):
        meetings = self.meetings[machine.node_id]
        for other in machine.cluster():
            for node_id, old in [*meetings.items()]:
                if node_id != other.node_id and (old.name, old.host) == (other.name, other.host):
                    self.removed[machine.node_id].add(node_id)
                    del meetings[node_id]
            if other is not machine:
                meetings[other.node_id] = Meeting(trio.current_time(), other.host, other.name, machine.host)

    def check_absent(self, machine):
        now, members = trio.current_time(), machine.members("alive", "dead", "left")
        awaited = {*machine.missed(), *(machine.agent.parts.keys.coverage().gone if machine.key else ())}
        assert not awaited & self.removed[machine.node_id], f"{machine} waits for a forgotten or reinstalled node"

        before = self.awaited_since[machine.node_id]
        since = self.awaited_since[machine.node_id] = {each: before.get(each, now) for each in awaited - {*members}}
        assert all(now - at < 7.1 * DAY for at in since.values()), f"{machine} has waited for over a week"

        hosts = {each.addr.partition(":")[0] for each in members.values()}
        for other in self.lab.machines:
            meeting = self.meetings[machine.node_id].get(other.node_id)
            if meeting and self.is_in_its_week(other, meeting) and meeting.host not in hosts:
                assert other.node_id in {*members, *machine.missed()}, f"{machine} does not miss {other}"

    def is_in_its_week(self, machine, meeting):
        """Returns True if the machine has died at this meeting, less than a week ago, and has stayed off."""
        return meeting.end == "dead" and machine.started_at < meeting.at > trio.current_time() - 6.9 * DAY

    def check_lockouts(self, desk, not_awaited):
        for machine in self.lab.machines:
            meeting = self.meetings[desk.node_id].get(machine.node_id)
            if meeting and not machine.agent and key_id(self.next_key) not in machine.key_ids:
                is_recent = trio.current_time() - meeting.at < 0.9 * DAY or self.is_in_its_week(machine, meeting)
                assert not is_recent, f"the rotation has not waited for {machine}"
                assert any(name[0] == machine.name[0] for name in not_awaited), f"{machine} is locked out silently"

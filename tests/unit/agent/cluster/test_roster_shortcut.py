"""A roster that skips the members it has just decoded shows the same as one that builds each record anew."""

import random

import attrs
import pytest
from shoal.agent.cluster import roster as roster_module
from shoal.agent.cluster.roster import Roster
from shoal.agent.node.claims.usage_section import encode_usage
from shoal.agent.node.runtime_section import RuntimesPayload
from shoal.agent.node.sections import RecordPayload, SchedulePayload
from shoal.capabilities import NodeCapabilities
from shoal.gossip import Changed, ChangeKind, Member, SectionKind, State, Vitals
from shoal.gossip.values.member import Section
from shoal.placement import Schedulable
from shoal.placement.nodes.runtimes import Runtime
from shoal.placement.resources.usage import Usage

IDS = [bytes([number]) * 16 for number in range(1, 6)]
PAYLOADS = {
    SectionKind.RECORD: lambda n: RecordPayload(f"n{n % 7}", "0.20.0", NodeCapabilities({"rack": n % 3})).encode(),
    SectionKind.SCHEDULE: lambda n: SchedulePayload(schedulable=list(Schedulable)[n % 3]).encode(),
    SectionKind.RUNTIMES: lambda n: RuntimesPayload((Runtime(name="web", instance=str(n % 3), handle="h"),)).encode(),
    SectionKind.CLAIMS: lambda n: encode_usage(Usage(serial=n)),
}


class Forgetful(dict):
    def get(self, _key):
        return None


class History:
    """Changes members at random, and reports each batch as gossip does: afterwards, with the members' latest state."""

    def __init__(self, seed):
        self.rng, self.members, self.step, self.link = random.Random(seed), {}, 0, "ethernet"
        self.rosters = [
            Roster(IDS[0], self.members.get, unix=lambda: 0.0, link=lambda _: (self.link, False)) for _ in range(2)
        ]
        self.rosters[1]._just_decoded = Forgetful()

    def change(self, node_id):
        """Changes one member, and returns the reports of that."""
        self.step += 1
        if node_id not in self.members:
            fields = {"generation": 1, "incarnation": 0, "since": 1.0, "vitals": None, "vitals_at": None}
            self.members[node_id] = Member(
                node_id=node_id, address=("127.0.0.1", 1), state=State.ALIVE, sections={}, udp_broken=False, **fields
            )
            return [Changed(node_id, ChangeKind.JOINED), *(self.publish(node_id, kind) for kind in PAYLOADS)]
        member = self.members[node_id]
        what = self.rng.choice([*PAYLOADS, *PAYLOADS, *["vitals", "vitals", "restart", "fail", "refute", "forget"]])
        if what in PAYLOADS:
            return [self.publish(node_id, what)]
        if what == "forget":
            del self.members[node_id]
            return [Changed(node_id, ChangeKind.FORGOTTEN)]
        kind, fields = {
            # These figures repeat, so a member can return to a state that was decoded earlier.
            "vitals": (ChangeKind.VITALS, {"vitals": Vitals(load1_centi=self.step % 2), "vitals_at": 2.0}),
            "restart": (ChangeKind.REPLACED, {"generation": member.generation + 1, "awaited": tuple(PAYLOADS)}),
            "fail": (ChangeKind.FAILED, {"state": State.DEAD, "awaited": ()}),
            "refute": (ChangeKind.REFUTED, {"state": State.ALIVE, "incarnation": member.incarnation + 1}),
        }[what]
        self.members[node_id] = attrs.evolve(member, **fields)
        return [Changed(node_id, kind)]

    def publish(self, node_id, kind):
        member = self.members[node_id]
        section = Section(member.generation, self.step, b"digest", PAYLOADS[kind](self.step))
        self.members[node_id] = attrs.evolve(member, sections={**member.sections, kind: section})
        return Changed(node_id, ChangeKind.SECTION, kind, self.rng.random() < 0.1)

    def run_batch(self):
        changes = [change for _ in range(self.rng.randint(1, 4)) for change in self.change(self.rng.choice(IDS))]
        for change in changes:
            for roster in self.rosters:
                roster.on_member_change(change, self.members.get(change.node_id))
            if self.rng.random() < 0.1:
                self.change_outside_gossip(change.node_id.hex())

    def change_outside_gossip(self, node_id):
        self.link, serial = self.rng.choice(["ethernet", "wifi"]), self.step + self.rng.randint(-2, 2)
        for roster in self.rosters:
            roster.refresh_network_link_types()
            if record := roster.get_node_record(node_id):
                roster.record_resource_usage(record, Usage(serial=serial))


@pytest.mark.parametrize("seed", range(12))
def test_the_records_and_events_are_the_same_in_a_random_history(seed, monkeypatch):
    monkeypatch.setattr(roster_module, "_MAX_JUST_DECODED", 2 + seed % 4)
    history, events = History(seed), ([], [])
    if seed % 2:
        for roster, told in zip(history.rosters, events, strict=True):
            subscription = roster.subscriptions.subscribe(vitals=seed % 4 == 1).__enter__()
            subscription.enqueue_if_wanted = lambda event, told=told: told.append(attrs.evolve(event, at=0))
    quick, plain = history.rosters
    for _ in range(100):
        history.run_batch()
        # Updates stay queued until the view is read.
        if history.rng.random() < 0.5:
            assert list(quick.view) == list(plain.view)
    assert events[0] == events[1]
    assert quick.subscriptions.revision == plain.subscriptions.revision


def test_the_record_of_a_new_member_is_built_once(monkeypatch):
    history, built = History(0), []
    quick = history.rosters[0]
    build = quick._build_record
    monkeypatch.setattr(quick, "_build_record", lambda *arguments: built.append(1) or build(*arguments))
    for change in history.change(IDS[1]):
        quick.on_member_change(change, history.members[IDS[1]])
    assert (len(built), quick.view.get(IDS[1].hex()).name) == (1, "n1")

"""A node corrects forged versions of its own sections, and forged counters of its vitals."""

from __future__ import annotations

import pytest
from shoal.gossip import Note, Persist, SectionKind, Vitals
from shoal.gossip.values.member import SECTION_VERSION_ROLLOVER
from shoal.gossip.values.vitals import COUNTER_ROLLOVER
from shoal.gossip.wire.items import pack_section, pack_vitals, section_digest
from shoal.gossip.wire.messages import SectionVersion

from ..rig import Rig

RECORD, SCHEDULE = SectionKind.RECORD, SectionKind.SCHEDULE
ENDS = [2, 3, 1000, SECTION_VERSION_ROLLOVER - 1, SECTION_VERSION_ROLLOVER, 0xFFFFFFFE, 0xFFFFFFFF]


@pytest.fixture
def node(kit, told):
    node = kit.node(1)
    for number in (2, 3, 9):
        told(node, kit.row(number))
    node.publish(RECORD, b"true", 1.0)
    return node


def held(node, kind):
    section = node.me.sections[kind]
    return section.generation, section.version, section.payload


def notes(effects):
    return [effect.event for effect in effects if isinstance(effect, Note)]


@pytest.mark.parametrize("version", ENDS)
@pytest.mark.parametrize("form", ["row", "section"])
def test_node_overrides_its_forged_metadata_by_republishing_with_a_higher_version(kit, told, node, form, version):
    before = node.identity.generation
    if form == "row":
        effects = told(
            node, kit.row(1, section_versions=(SectionVersion(RECORD, version, section_digest(b"lie")),)), now=5.0
        )
    else:
        item = pack_section(kit.id(1), RECORD, kit.section(b"lie", version=version))
        effects = node.receive(kit.gossip(9, item), kit.address(9), 5.0)
    generation, now_held, payload = held(node, RECORD)
    assert payload == b"true"
    assert (generation, now_held) > (before, version), "greater in the order of sections"
    assert (
        (generation > before)
        == (version >= SECTION_VERSION_ROLLOVER)
        == bool([e for e in effects if isinstance(e, Persist)])
    )
    assert generation == node.identity.generation
    assert notes(effects) == ["section.forged"]
    assert any(
        head == SectionVersion(RECORD, now_held, section_digest(b"true"))
        for message, _ in kit.opened(effects)
        for row in message.items.rows
        for head in row.section_versions
    ), "sent at once"


def test_node_raises_its_metadata_version_when_a_forgery_reuses_the_current_version(kit, told, node):
    ours = node.me.sections[RECORD]
    told(node, kit.row(1, section_versions=(SectionVersion(RECORD, ours.version, b"\xff" * 8),)), now=5.0)
    assert held(node, RECORD)[1] == ours.version + 1


def test_node_publishes_an_empty_payload_to_override_forged_metadata_that_it_never_had(kit, told, node):
    told(node, kit.row(1, section_versions=(SectionVersion(SCHEDULE, 7, section_digest(b"cordoned")),)), now=5.0)
    assert held(node, SCHEDULE)[1:] == (8, b"")


def test_node_does_not_mistake_its_own_current_or_older_metadata_for_a_forgery(kit, told, node):
    ours = node.me.sections[RECORD]
    for row in (
        kit.row(1, section_versions=(SectionVersion(RECORD, ours.version, ours.digest),)),
        kit.row(1, section_versions=(SectionVersion(RECORD, 0, bytes(8)),)),
        kit.row(1, generation=999, section_versions=(SectionVersion(RECORD, 99, bytes(8)),)),
    ):
        assert notes(told(node, row, now=5.0)) == []
        assert node.me.sections[RECORD] == ours


def test_node_rate_limits_its_corrections_of_forged_metadata(kit, told, node):
    noted = 0
    for turn in range(100):
        version = node.me.sections[RECORD].version + 1
        noted += len(
            notes(
                told(
                    node,
                    kit.row(1, section_versions=(SectionVersion(RECORD, version, b"\xff" * 8),)),
                    now=5.0 + turn / 100,
                )
            )
        )
    assert noted == 1
    assert node.me.sections[RECORD].version <= 1 + 2 * 8


@pytest.mark.parametrize("counter", [2, 1000, COUNTER_ROLLOVER - 1, COUNTER_ROLLOVER, 0xFFFFFFFE, 0xFFFFFFFF])
def test_node_overrides_its_forged_load_metrics_by_republishing_with_a_higher_counter(kit, node, counter):
    node.set_vitals(Vitals(load1_centi=50), 2.0)
    generation = node.identity.generation
    lie = pack_vitals(kit.id(1), generation, 0.0, Vitals(counter=counter, load1_centi=0).pack())
    effects = node.receive(kit.gossip(9, lie), kit.address(9), 5.0)
    mine = node.me.vitals
    assert mine.load1_centi == 50
    assert (node.identity.generation, mine.counter) > (generation, counter)
    assert node.clock(5.0) == pytest.approx(mine.counter / 10), "others estimate this node's clock from the counter"
    assert notes(effects) == ["vitals.forged"]


def test_node_corrects_its_forged_load_metrics_after_seeing_them_in_an_ack(kit, told):
    """Hashes do not include vitals, so the owner learns of the forgery only in this way."""
    owner, other = kit.node(1), kit.node(2)
    told(other, kit.row(1))
    owner.set_vitals(Vitals(load1_centi=50), 1.0)
    lie = pack_vitals(kit.id(1), 1000, 0.0, Vitals(counter=77, load1_centi=0).pack())
    other.receive(kit.gossip(9, lie), kit.address(9), 2.0)
    assert other.member(kit.id(1)).vitals.counter == 77
    told(owner, kit.row(2))
    effects = []
    for turn in range(1, 4):  # until the probe's timer fires
        effects += owner._dispatch._periodic_tasks.run_protocol_period(2.0 + turn) or owner._core.take_effects()
    ping = next(e for e in effects if getattr(e, "to", None) == kit.address(2))
    (ack,) = (e for e in other.receive(ping.data, kit.address(1), 6.0) if getattr(e, "to", None) == kit.address(1))
    owner.receive(ack.data, kit.address(2), 6.1)
    assert owner.me.vitals.counter == 78


def test_node_ignores_load_metrics_from_an_unknown_run_of_a_member(kit, told, node):
    lie = pack_vitals(kit.id(2), (1 << 63) - 1, 0.0, Vitals(counter=1, load1_centi=0).pack())
    node.receive(kit.gossip(9, lie), kit.address(9), 5.0)
    assert node.member(kit.id(2)).vitals is None


@pytest.fixture
def rig(kit):
    rig = Rig(kit)
    rig.node.publish(SectionKind.RECORD, b"true", 0.0)
    rig.node.set_vitals(Vitals(), 0.0)
    return rig


def forge_record(rig, version, now=1.0, generation=1000):
    return rig.parts.refuter.refute_forged_sections(
        generation, [SectionVersion(SectionKind.RECORD, version, bytes(8))], now
    )


def forge_vitals(rig, counter, generation=1000):
    rig.parts.refuter.refute_forged_vitals(generation, Vitals(counter=counter).pack(), 1.0)


@pytest.mark.parametrize(("is_leaving", "generation"), [(True, 1000), (False, 999)])
def test_node_ignores_forged_data_while_leaving_or_about_an_earlier_run(rig, is_leaving, generation):
    before, rig.core.is_leaving = rig.node.me, is_leaving
    assert not forge_record(rig, 50, generation=generation)
    forge_vitals(rig, 50, generation)
    assert rig.node.me == before


def test_node_logs_no_forgery_when_it_receives_its_own_current_load_metrics(rig):
    forge_vitals(rig, rig.node.me.vitals.counter)
    assert rig.emitted(Note) == []


def test_node_corrects_forged_load_metrics_at_most_four_times_a_second(rig):
    for counter in (100, 200, 300, 400, 500):
        forge_vitals(rig, counter)
    assert (rig.node.me.vitals.counter, rig.node.clock(1.0)) == (401, pytest.approx(40.1))


@pytest.mark.parametrize(
    ("forge", "value"), [(forge_record, SECTION_VERSION_ROLLOVER), (forge_vitals, COUNTER_ROLLOVER)]
)
def test_node_restarts_its_version_numbers_at_1_after_a_huge_forged_version(rig, forge, value):
    forge(rig, value)
    me = rig.node.me
    assert (me.generation, me.sections[SectionKind.RECORD].version, me.vitals.counter) == (1001, 1, 1)


def test_a_forgery_is_logged_again_after_a_minute(rig):
    for now in (100, 159, 160):
        assert forge_record(rig, 10 * now, now)
    assert [note.fields["version"] for note in rig.emitted(Note)] == [1000, 1600]


def test_node_ignores_forged_load_metrics_before_publishing_any_of_its_own(kit):
    rig = Rig(kit)
    forge_vitals(rig, 50)
    assert rig.node.me.vitals is None

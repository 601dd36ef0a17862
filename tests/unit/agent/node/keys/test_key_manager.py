"""Key rotation between several agents."""

import json
import stat

import pytest
from shoal.agent.errors import BadConfiguration, Refused, StateUnusable
from shoal.agent.node.keys.configured_keys import load_configured_key_ring
from shoal.agent.node.keys.document import MAX_REMOVED_KEYS, KeyDocument, KeyReport
from shoal.agent.node.sections import PayloadError
from shoal.gossip import Section, State, key_id, key_text
from shoal.gossip.wire.items import section_digest
from structlog.testing import capture_logs

KEYS = [bytes([number]) * 32 for number in range(1, 12)]
OLD, NEW, OTHER = KEYS[:3]


def facts(node):
    return {key.id: (key.have, key.using) for key in node.key_distribution().keys}


def test_stepwise_key_rotation_updates_the_keyring_of_every_node(cluster):
    one, two, three = (cluster.add(number) for number in (1, 2, 3))
    assert one.rotate(key_text(NEW), None) == key_id(NEW)
    assert one.key_distribution().target == key_id(NEW)
    with pytest.raises(Refused, match="2 of the nodes do not have key"):
        one.use(key_id(NEW))
    assert cluster.rings() == [(OLD, NEW)] * 3
    two.use(key_id(NEW))
    assert cluster.rings() == [(NEW, OLD)] * 3
    three.remove(key_id(OLD))
    assert cluster.rings() == [(NEW,)] * 3
    assert one.key_distribution().target == ""
    assert facts(two) == {key_id(NEW): (3, 3)}


def test_removed_key_still_decrypts_and_is_reported_during_the_grace_period(cluster):
    one, two = cluster.add(1), cluster.add(2)
    one.install(key_text(NEW))
    cluster.spread()
    one.use(key_id(NEW))
    # Node two does not know of the removal. Node one answers it with the old key until two has the news.
    here, there = ("10.0.0.1", 1), ("10.0.0.2", 2)
    assert one.seal.unwrap(two.seal.wrap(b"ping"), there) == b"ping"
    two.handle_key_report(next(cluster.members()))
    late = one.seal.wrap(b"sealed with the old key", there)
    two.remove(key_id(OLD), force=True)
    assert two.ring.keys == (NEW, OLD)
    assert two.seal.unwrap(late, here) == b"sealed with the old key"
    assert facts(two)[key_id(OLD)][0] == 2, "the removed key is still reported"
    assert [key.id for key in two.key_distribution().keys if key.removed] == [key_id(OLD)]
    two.remove(key_id(OLD))
    two.install(key_text(OTHER))
    assert cluster.rings() == [(NEW, OTHER)] * 2, "the removed key does not return with the next change"


def test_immediate_key_removal_skips_the_grace_period_on_every_node(cluster):
    one, two = cluster.add(1, OLD, NEW), cluster.add(2, OLD, NEW)
    cluster.spread()
    one.remove(key_id(NEW), now=True)
    assert one.ring.keys == (OLD,)
    cluster.spread()
    assert two.ring.keys == (OLD,), "the removal arrives with the key document"


def test_immediate_removal_ends_the_grace_period_of_an_already_removed_key(cluster):
    one = cluster.add(1, OLD, NEW)
    one.remove(key_id(NEW))
    assert one.ring.keys == (OLD, NEW)
    one.remove(key_id(NEW), now=True)
    assert one.ring.keys == (OLD,)


def test_key_rotation_in_progress_blocks_a_rotation_to_another_key(cluster):
    one, two = cluster.add(1), cluster.add(2)
    with pytest.raises(Refused, match="no rotation is running"):
        one.rotate(None, None)
    one.rotate(key_text(NEW), None)
    cluster.spread()
    assert two.rotate(None, None) == two.rotate(key_text(NEW), None) == key_id(NEW)
    with pytest.raises(Refused, match="a rotation to key"):
        two.rotate(key_text(OTHER), None)
    two.remove(key_id(NEW))
    assert cluster.rings() == [(OLD,)] * 2
    assert one.rotate(key_text(OTHER), None) == key_id(OTHER)


def test_rotation_to_the_clusters_only_key_completes_immediately(cluster):
    one, two = cluster.add(1), cluster.add(2)
    assert one.rotate(key_text(OLD), None) == key_id(OLD)
    cluster.spread()
    assert one.key_distribution().target == two.key_distribution().target == ""
    with pytest.raises(Refused, match="no rotation is running"):
        two.rotate(None, None)
    two.install(key_text(OTHER))
    cluster.spread()
    assert one.key_distribution().target == "", "does not start again with another key"
    assert one.rotate(key_text(NEW), None) == two.rotate(key_text(NEW), None) == key_id(NEW)


def test_rotation_to_this_nodes_only_key_continues_while_other_nodes_have_an_old_key(cluster):
    one, two = cluster.add(1, NEW), cluster.add(2, NEW, OLD)
    cluster.spread()
    one.rotate(key_text(NEW), None)
    cluster.spread()
    assert one.key_distribution().target == two.key_distribution().target == key_id(NEW)
    one.remove(key_id(OLD))
    assert cluster.rings() == [(NEW,)] * 2
    assert one.key_distribution().target == two.key_distribution().target == ""


@pytest.mark.parametrize("gone", [State.DEAD, State.LEFT])
def test_old_key_cannot_be_removed_while_a_down_node_lacks_the_new_key(cluster, gone):
    """A reboot for maintenance is a leave: the node returns with the key that it had."""
    one, _two = cluster.add(1), cluster.add(2)
    cluster.states[2] = gone
    one.name_of = {(b"\2" * 16).hex(): "n2"}.get
    one.rotate(key_text(NEW), None)
    one.use(key_id(NEW))
    with pytest.raises(Refused, match=r"1 of the nodes are down or left and lack key .*: n2"):
        one.remove(key_id(OLD))
    cluster.states[2] = State.ALIVE
    cluster.spread()
    one.remove(key_id(OLD))
    assert cluster.rings() == [(NEW,)] * 2


def test_another_node_gossips_the_keyring_after_the_publishing_node_dies(cluster):
    cluster.add(1).install(key_text(NEW))
    cluster.add(2)
    cluster.add(3)
    cluster.spread()
    carriers = [n for n in (1, 2, 3) if KeyReport.decode(cluster.sections[n].payload).document is not None]
    assert carriers == [1]
    cluster.states[1] = State.DEAD
    cluster.sections[1] = Section(1, 9, b"", b"\xc1")  # the member was reaped, so its section is gone
    cluster.spread()
    carriers = [n for n in (2, 3) if KeyReport.decode(cluster.sections[n].payload).document is not None]
    assert carriers == [2]
    assert cluster.add(4).ring.keys == (OLD,)
    cluster.spread()
    assert cluster.nodes[4].ring.keys == (OLD, NEW)


def test_node_joining_with_only_the_new_key_accepts_the_current_keyring(cluster):
    """Its key file was written after the rotation, so it never had the removed key."""
    one, _ = cluster.add(1), cluster.add(2)
    one.rotate(key_text(NEW), None)
    cluster.spread()
    one.use(key_id(NEW))
    cluster.spread()
    one.remove(key_id(OLD))
    cluster.rings()
    new = cluster.add(3, NEW)
    cluster.spread()
    assert new.refused_documents == {}
    assert new._stored.document.order == one._stored.document.order
    new.rotate(key_text(b"\3" * 32), None)
    cluster.spread()
    assert all(b"\3" * 32 in node.ring.keys for node in cluster.nodes.values())


def test_locally_installed_key_is_never_sent_over_gossip(cluster):
    one, two = cluster.add(1), cluster.add(2)
    for node in (one, two):
        node.install(key_text(NEW), everywhere=False)
    cluster.spread()
    one.use(key_id(NEW))
    assert cluster.rings() == [(NEW, OLD)] * 2
    one.remove(key_id(OLD))
    assert cluster.rings() == [(NEW,)] * 2
    assert all(NEW not in section.payload for section in cluster.sections.values())


def test_removing_a_key_that_only_another_node_has_removes_it_on_that_node(cluster):
    one, two = cluster.add(1), cluster.add(2, OLD, OTHER)
    cluster.spread()
    assert facts(one)[key_id(OTHER)] == (1, 0)
    one.remove(key_id(OTHER))
    one.remove(key_id(OTHER))
    assert cluster.rings() == [(OLD,)] * 2
    assert two.ring.in_use == key_id(OLD)


def test_concurrent_key_installs_on_two_nodes_converge_to_one_keyring(cluster):
    one, two = cluster.add(1), cluster.add(2)
    one.install(key_text(NEW))
    two.install(key_text(OTHER))
    first, second = cluster.rings()
    assert first == second
    assert first in {(OLD, NEW), (OLD, OTHER)}


def test_stale_keyring_from_gossip_is_ignored(cluster):
    one, two = cluster.add(1), cluster.add(2)
    one.install(key_text(NEW))
    stale = cluster.sections[1]
    one.use(key_id(NEW), force=True)
    one.remove(key_id(OLD), force=True)
    cluster.spread()
    cluster.sections[1] = stale
    assert cluster.rings() == [(NEW,)] * 2
    assert two.ring.keys == (NEW,)


def test_removed_key_does_not_return_from_the_key_file_after_a_restart(cluster, state):
    one = cluster.add(1, state=state)
    one.rotate(key_text(NEW), None)
    one.use(key_id(NEW))
    one.remove(key_id(OLD))
    assert (state.path / "keys.json").stat().st_mode & 0o777 == 0o600
    assert cluster.add(1, state=state).ring.keys == (NEW,)
    assert cluster.add(1, OTHER, state=state).ring.keys == (OTHER, NEW), "the key of a changed key file comes first"


def test_corrupt_stored_keyring_falls_back_to_the_key_file(cluster, state):
    cluster.add(1, state=state).install(key_text(NEW))
    path = state.path / "keys.json"
    path.write_text(path.read_text()[:40])
    assert cluster.add(1, state=state).ring.keys == (OLD,)
    state.save("keys", {"epoch": 1})
    assert cluster.add(1, state=state).ring.keys == (OLD,)
    assert [event for event, _ in state.warnings] == ["state.damaged"] * 2


def test_a_change_that_cannot_be_stored_is_refused(cluster, state, monkeypatch):
    one = cluster.add(1, state=state)

    def full(*_args, **_options):
        raise StateUnusable("keys.json", "no space")

    monkeypatch.setattr(state, "save", full)
    with pytest.raises(StateUnusable):
        one.install(key_text(NEW))
    assert one.ring.keys == (OLD,)
    two = cluster.add(2)
    two.install(key_text(NEW))
    cluster.spread()
    assert one.ring.keys == (OLD, NEW), "a change by all other nodes is followed"


def test_an_agent_starts_with_a_full_disk(cluster, state, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(state, "save", lambda *_: (_ for _ in ()).throw(StateUnusable("keys", "full")))
        assert cluster.add(1, state=state).ring.keys == (OLD,)
        assert state.load("keys") is None
    state.retry_queued_writes()
    assert state.load("keys")["file"] == [key_id(OLD)]


@pytest.mark.parametrize("junk", [b"", b"\xc1", b"\x93\x01\x02\x03", b"\x95\x09\x00\xc4\x00\x90\xc0"])
def test_malformed_key_report_is_ignored(cluster, junk):
    one, _two = cluster.add(1), cluster.add(2)
    cluster.sections[2] = Section(1, 7, section_digest(junk), junk)
    with pytest.raises(PayloadError):
        KeyReport.decode(junk)
    for member in cluster.members():
        one.handle_key_report(member)
    assert facts(one)[key_id(OLD)] == (1, 1)


def test_key_report_round_trips_in_a_small_encoding_and_hides_keys_in_its_repr():
    document = KeyDocument(
        epoch=7, issuer=bytes(16), ids=(key_id(NEW), key_id(OLD)), carried=(NEW,), removed=(key_id(OTHER),),
        target=key_id(NEW),
    )  # fmt: skip
    report = KeyReport(order=document.order, ids=document.ids, document=document)
    assert KeyReport.decode(report.encode()) == report
    assert len(report.encode()) < 200
    assert "x02" not in repr(report), "keys are never logged"
    largest = KeyDocument(
        epoch=1, ids=tuple(map(key_id, KEYS[:8])), carried=tuple(KEYS[:8]), removed=("0" * 8,) * MAX_REMOVED_KEYS
    )
    assert len(KeyReport(order=largest.order, ids=largest.ids, document=largest).encode()) < 600


def test_invalid_key_file_error_gives_the_line_number_but_not_the_content(tmp_path):
    path = tmp_path / "keys"
    path.write_text(f"{key_text(OLD)}\nopensesame\n")
    path.chmod(0o600)
    with pytest.raises(BadConfiguration, match="line 2") as caught:
        load_configured_key_ring(str(path), None, {})
    assert "sesame" not in str(caught.value)
    path.write_text(f"{key_text(OLD)}\n{key_text(NEW)}\n")
    ring = load_configured_key_ring(str(path), None, {})
    assert ring is not None
    assert ring.keys == (OLD, NEW)


def test_startup_fails_if_keys_are_stored_but_no_key_file_is_configured(state):
    state.save("keys", {})
    with pytest.raises(BadConfiguration, match=r"gossip\.key_file is not set"):
        load_configured_key_ring("", state, {})
    assert json.loads((state.path / "keys.json").read_text())["value"] == {}


def test_world_readable_stored_keys_are_reported_as_exposed_until_replaced(cluster, state):
    """After one `chmod` of the files in the state directory, the agent once refused to start, with exit code 78."""
    one = cluster.add(1, state=state)
    one.install(key_text(OTHER))
    (state.path / "keys.json").chmod(0o644)
    with capture_logs() as logs:
        again = cluster.add(1, state=state)
    (told,) = [line for line in logs if line["event"] == "keys.exposed"]
    assert told["file"] == str(state.path / "keys.json")
    assert "shoal keys rotate" in told["hint"]
    assert again.exposed_key_ids == (key_id(OLD), key_id(OTHER))
    assert stat.S_IMODE((state.path / "keys.json").stat().st_mode) == 0o600
    again.rotate(key_text(NEW), None)
    again.use(key_id(NEW))
    for old in (OLD, OTHER):
        again.remove(key_id(old), now=True)
    assert again.exposed_key_ids == ()

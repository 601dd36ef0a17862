"""Calls about keys, and the doctor, over a real socket."""

from random import Random

import pytest
from shoal.agent.callers.caller import Level
from shoal.agent.cluster.doctor_facts import DoctorFacts
from shoal.agent.node.keys.key_manager import KeyManager
from shoal.gossip import KeyRing, Member, State, key_id, key_text

from tests.unit.agent.node.keys.conftest import Cluster

OLD, NEW = b"\x01" * 32, b"\x02" * 32


@pytest.fixture
def sealed(backend):
    here = bytes.fromhex(backend.node_id)
    facts = {"generation": 1, "incarnation": 0, "since": 0.0, "vitals": None, "vitals_at": None, "udp_broken": False}
    states = {1: State.ALIVE, 2: State.ALIVE, 3: State.DEAD}
    members = [
        Member(node_id=number.to_bytes(16, "big"), address=("10.0.0.1", number), state=state, sections={}, **facts)
        for number, state in states.items()
    ]
    backend.keys = KeyManager(KeyRing.of([OLD]), "shoal", Random(1), state=None)
    backend.keys.connect(local_node_id=lambda: here, members=lambda: members, publish=lambda _payload: None)
    return backend.keys


async def test_keys_list_shows_each_key_id_with_the_nodes_that_lack_the_key(answer, sealed):
    listed = await answer("keys_list")
    key = {
        "id": key_id(OLD), "in_use": True, "have": 1, "using": 1, "lacking": ["n2"], "gone_lacking": ["n3"],
        "removed": False, "not_using": ["n2"], "dead_lacking": ["n3"],
    }  # fmt: skip
    assert listed == {
        "in_use": key_id(OLD), "target": None, "members": 2, "gone": ["n3"], "stored": False, "keys": [key],
        "dead": ["n3"], "not_awaited": [],
    }  # fmt: skip


async def test_keys_use_and_keys_remove_need_force_while_a_node_lacks_the_new_key(answer, sealed):
    assert await answer("keys_install", key=key_text(NEW)) == {"id": key_id(NEW), "stored": False}
    assert (await answer("keys_use", id=key_id(NEW)))["kind"] == "refused"
    assert await answer("keys_use", id=key_id(NEW), force=True) == {"id": key_id(NEW)}
    assert (await answer("keys_remove", id=key_id(OLD)))["kind"] == "refused"
    removed = {"id": key_id(OLD), "accepted_s": 10, "cut_off": ["n3"]}
    assert await answer("keys_remove", id=key_id(OLD), force=True) == removed
    assert (await answer("keys_remove", id=key_id(NEW), force=True))["kind"] == "refused", (
        "the only key cannot be removed"
    )
    sealed.drop_removed_keys()
    assert sealed.ring.keys == (NEW,)


async def test_keys_install_applies_a_pending_rotation_that_the_new_key_verifies_before_returning(answer, sealed):
    cluster = Cluster()
    newest = b"\x03" * 32
    cluster.add(2, NEW).rotate(key_text(newest), None)  # only NEW proves this node's document
    member = cluster.member(2, State.ALIVE)
    sealed.connect(local_node_id=lambda: bytes(16), members=lambda: [member], publish=lambda _payload: None)
    sealed.handle_key_report(member)
    await sealed.adopt_or_refuse_queued_documents()
    assert newest not in sealed.ring.keys

    await answer("keys_install", key=key_text(NEW), here=True)
    assert newest in sealed.ring.keys


async def test_keys_rotate_without_a_key_resumes_the_rotation_in_progress(answer, sealed):
    assert (await answer("keys_rotate"))["kind"] == "refused"
    assert (await answer("keys_rotate", key=key_text(NEW)))["target"] == key_id(NEW)
    assert (await answer("keys_rotate"))["target"] == key_id(NEW)
    assert (await answer("keys_list"))["target"] == key_id(NEW)


async def test_rotation_to_the_key_already_in_use_finishes_at_once(answer, sealed):
    assert (await answer("keys_rotate", key=key_text(OLD)))["target"] == key_id(OLD)
    assert (await answer("keys_list"))["target"] is None
    assert (await answer("keys_rotate"))["kind"] == "refused"


@pytest.mark.parametrize("key", ["opensesame", "opensesame" * 100, 7, ["opensesame"]])
async def test_error_for_an_invalid_key_does_not_echo_the_key(answer, sealed, key):
    for call in ("keys_install", "keys_rotate"):
        error = await answer(call, key=key)
        assert error["kind"] in {"refused", "bad-argument"}
        assert "sesame" not in str(error)


async def test_key_calls_are_refused_on_an_agent_without_an_encryption_key(answer):
    for call, args in (("keys_list", {}), ("keys_install", {"key": "x"}), ("keys_use", {"id": "x"})):
        error = await answer(call, **args)
        assert (error["kind"], error["msg"]) == ("refused", "this agent has no encryption key")


async def test_every_key_call_requires_admin_permission(serving):
    levels = {name: serving.get_call(name).level for name in serving.call_names if name.startswith("keys_")}
    assert set(levels.values()) == {Level.ADMIN}
    assert len(levels) == 6


async def test_doctor_call_returns_a_warning_for_an_unencrypted_cluster(answer, backend):
    facts = DoctorFacts(
        name="n1",
        version="1.0",
        bound="0.0.0.0:7931",
        loopback=False,
        state_dir="/s",
        seeds=("a:1",),
    )

    async def examine():
        return facts

    backend.collect_doctor_facts = examine
    told = await answer("doctor")
    assert told["well"] is False
    wrong = [finding for finding in told["findings"] if finding["level"] != "ok"]
    assert [(finding["check"], finding["level"]) for finding in wrong] == [("encryption", "warning")]

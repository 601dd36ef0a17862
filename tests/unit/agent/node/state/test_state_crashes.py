"""Reported as consul#3362. An agent that was killed during any write starts again, and loses at most that one file."""

import os

import attrs
import pytest
from shoal.agent.cluster.known_peers import load_peer_addresses
from shoal.agent.node.identity import create_identity_for_new_run, save_identity
from shoal.agent.node.state import directory as state_module
from shoal.agent.node.state.directory import StateDirectory

OLD = ["10.0.0.2:7931", "[2001:db8::2]:7000"]
NEW = [*OLD, "10.0.0.3:7931"]
ADDRESSES = {len(OLD): (("10.0.0.2", 7931), ("2001:db8::2", 7000))}
NOW_MS = 1_750_000_000_000


@pytest.fixture
def where(tmp_path, monkeypatch):
    monkeypatch.setattr(state_module.os, "fsync", lambda _handle: None)  # skips hundreds of slow writes
    return tmp_path / "state"


@pytest.fixture
def opened(where):
    """Runs `action` on the directory as one run of an agent. Returns its result and the logged warnings."""

    def opened(action):
        directory = StateDirectory(where)
        try:
            return action(directory), [event for event, _ in directory.warnings]
        finally:
            directory.close()

    return opened


def written(opened, where, name, value):
    """Returns the bytes that a complete save writes."""
    opened(lambda state: state.save(name, value))
    return (where / f"{name}.json").read_bytes()


def test_peers_file_truncated_at_any_offset_is_discarded_and_the_node_id_is_kept(opened, where):
    identity, _ = opened(lambda state: create_identity_for_new_run(state, NOW_MS))
    whole = written(opened, where, "peers", NEW)
    for length in range(len(whole)):
        (where / "peers.json").write_bytes(whole[:length])
        (found, kept), warnings = opened(
            lambda state: (load_peer_addresses(state), create_identity_for_new_run(state, NOW_MS))
        )
        assert found == ()
        assert kept.node_id == identity.node_id
        assert warnings == ["state.damaged"]
    assert opened(load_peer_addresses) == ((), []), "reported once, then the file is renamed"
    opened(lambda state: state.save("peers", OLD))
    assert opened(load_peer_addresses) == (ADDRESSES[2], [])


def test_partial_temporary_file_does_not_affect_the_saved_value(opened, where):
    """The process ended after the first byte of the draft and before the rename, so the file has the old value."""
    after = written(opened, where, "peers", NEW)
    before = written(opened, where, "peers", OLD)
    draft = where / ".peers.draft"
    for length in range(len(after) + 1):
        (where / "peers.json").write_bytes(before)
        draft.write_bytes(after[:length])
        assert opened(load_peer_addresses) == (ADDRESSES[2], [])
        opened(lambda state: state.save("peers", NEW))
        assert (where / "peers.json").read_bytes() == after, "the old draft does not affect the next write"
        assert not draft.exists()


def test_partial_temporary_file_before_the_first_save_is_ignored(opened, where):
    opened(lambda _state: None)
    (where / ".peers.draft").write_bytes(b'{"sum": "0123456789abcdef", "val')
    assert opened(load_peer_addresses) == ((), [])


def test_partial_temporary_identity_file_does_not_change_the_node_id(opened, where):
    first, _ = opened(lambda state: create_identity_for_new_run(state, NOW_MS))
    before = (where / "identity.json").read_bytes()
    opened(lambda state: save_identity(state, attrs.evolve(first, generation=first.generation + 9)))
    after = (where / "identity.json").read_bytes()
    for length in range(len(after) + 1):
        (where / "identity.json").write_bytes(before)
        (where / ".identity.draft").write_bytes(after[:length])
        second, warnings = opened(lambda state: create_identity_for_new_run(state, NOW_MS))
        assert (second.node_id, second.generation, warnings) == (first.node_id, first.generation + 1, [])


def test_secrets_are_never_written_into_an_existing_world_readable_temporary_file(opened, where):
    """A save of secrets makes a new file, and never writes into an existing draft."""
    opened(lambda _state: None)
    draft = where / ".keys.draft"
    draft.write_bytes(b"{}")
    draft.chmod(0o666)
    held = os.open(draft, os.O_RDONLY)
    try:
        opened(lambda state: state.save("keys", {"own": []}))
        assert os.read(held, 100) == b"{}"
    finally:
        os.close(held)
    assert (where / "keys.json").stat().st_mode & 0o777 == 0o600

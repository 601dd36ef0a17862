import contextlib
import json
import os
import shutil
import stat
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
from shoal.agent.cluster.known_peers import load_peer_addresses
from shoal.agent.errors import NoPermission, ShoalError, StateInUse, StateUnusable
from shoal.agent.node.claims.claim_manager import ClaimManager
from shoal.agent.node.clock import Clock
from shoal.agent.node.history import Histories
from shoal.agent.node.identity import GENERATION_CAP, IDENTITY_FILE, create_identity_for_new_run, save_identity
from shoal.agent.node.keys.store import load_stored_keys
from shoal.agent.node.record.dynamic_labels import DynamicLabels
from shoal.agent.node.schedule import NodeSchedule
from shoal.agent.node.state import directory as state_module
from shoal.agent.node.state.directory import StateDirectory

from tests.deadlines import PATIENCE

NOW_MS = 1_750_000_000_000
DAY_MS = 24 * 3600 * 1000


class Killed(BaseException):
    """The process is killed: nothing after this runs, not even a handler."""


@pytest.fixture
def where(tmp_path):
    return tmp_path / "state"


@pytest.fixture
def state(where):
    directory = StateDirectory(where)
    yield directory
    directory.close()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Replaces the files with the machine's id. Call the fixture with the text of the first one."""
    file = tmp_path / "machine-id"
    monkeypatch.setattr("shoal.agent.node.identity.MACHINE_ID_FILES", (str(file), str(tmp_path / "dbus-machine-id")))

    def be(text):
        file.write_text(text)

    be("aaaa\n")
    return be


def started(where, unix_ms=NOW_MS):
    """Returns the identity of one run of an agent, and the logged warnings."""
    directory = StateDirectory(where)
    try:
        return create_identity_for_new_run(directory, unix_ms), [event for event, _ in directory.warnings]
    finally:
        directory.close()


# Saving


def test_saved_values_are_loaded_unchanged(state):
    for value in ({"zone": "b", "gpus": 2, "spot": True}, [["10.0.0.7", 7931]], "text", 0, None, {}):
        state.save("thing", value)
        assert state.load("thing") == value
    assert state.warnings == []


def test_loading_a_name_that_was_never_saved_returns_none_without_a_warning(state):
    assert state.load("peers") is None
    assert state.warnings == []


def test_a_value_keeps_its_type(state):
    state.save("labels", {"on": True, "one": 1, "text": "1"})
    assert [type(value) for value in state.load("labels").values()] == [bool, int, str]


@pytest.mark.parametrize("step", ["dump", "flush", "replace", "directory"])
@pytest.mark.parametrize("error", [Killed, OSError(28, "No space left on device")])
def test_interrupted_save_leaves_either_the_old_or_the_new_value(state, monkeypatch, step, error):
    state.save("peers", "old")
    real_fsync, synced = os.fsync, []

    def stop(*_args, **_options):
        raise error

    def fsync(handle):
        synced.append(handle)
        if len(synced) == (1 if step == "flush" else 2):
            stop()
        real_fsync(handle)

    if step == "dump":
        monkeypatch.setattr(
            state_module.os, "fchmod", lambda handle, _mode: os.write(handle, b'{"sum": "half') and stop()
        )
    elif step == "replace":
        monkeypatch.setattr(state_module.os, "replace", stop)
    else:
        monkeypatch.setattr(state_module.os, "fsync", fsync)
    with pytest.raises(Killed if error is Killed else StateUnusable):
        state.save("peers", "new")
    monkeypatch.undo()
    assert state.load("peers") == ("new" if step == "directory" else "old")
    assert state.warnings == []
    state.save("peers", "newest")
    assert state.load("peers") == "newest"


def test_save_syncs_the_file_before_renaming_it(state, monkeypatch):
    order = []
    real_fsync, real_replace = os.fsync, os.replace
    monkeypatch.setattr(state_module.os, "fsync", lambda handle: (order.append("sync"), real_fsync(handle)))
    monkeypatch.setattr(
        state_module.os, "replace", lambda *names, **where: (order.append("rename"), real_replace(*names, **where))
    )
    state.save("peers", [1])
    assert order == ["sync", "rename", "sync"]


def test_a_kill_during_a_save_leaves_one_of_the_saved_values(where, state):
    """A real process saves continuously and is killed at a random time."""
    state.save("peers", 0)
    writer = (
        "import sys, pathlib\n"
        "from shoal.agent.node.state.directory import StateDirectory\n"
        "class Unlocked(StateDirectory):\n"
        "    def _create_and_lock(self): pass\n"
        "state = Unlocked(pathlib.Path(sys.argv[1]))\n"
        "print('go', flush=True)\n"
        "number = 0\n"
        "while True:\n"
        "    number += 1\n"
        "    state.save('peers', number)\n"
    )
    child = subprocess.Popen([sys.executable, "-c", writer, str(where)], stdout=subprocess.PIPE)
    try:
        assert child.stdout.readline() == b"go\n"
        deadline = time.monotonic() + 20
        while not state.load("peers") and time.monotonic() < deadline:
            pass
    finally:
        child.kill()
        child.wait()
        child.stdout.close()
    assert state.load("peers") > 0
    assert state.warnings == []


# Damage


def test_state_file_truncated_at_any_length_is_renamed_as_damaged_and_reported(state):
    state.save("peers", [["10.0.0.7", 7931]])
    file = state.path / "peers.json"
    whole = file.read_bytes()
    for length in range(len(whole)):
        file.write_bytes(whole[:length])
        assert state.load("peers") is None
        ((event, fields),) = state.warnings
        assert (event, fields["file"]) == ("state.damaged", str(file))
        assert not file.exists()
        assert (state.path / "peers.damaged").read_bytes() == whole[:length]
        state.warnings.clear()
    assert state.load("peers") is None
    assert state.warnings == [], "what was set aside is reported once"


def test_identity_file_truncated_at_any_length_gives_a_new_node_id(where, machine, monkeypatch):
    monkeypatch.setattr(state_module.os, "fsync", lambda _handle: None)  # skips hundreds of slow writes
    before, _ = started(where)
    file = where / "identity.json"
    whole = file.read_bytes()
    for length in range(len(whole)):
        file.write_bytes(whole[:length])
        identity, warnings = started(where, NOW_MS - DAY_MS)
        assert identity.node_id != before.node_id
        assert warnings == ["state.damaged"]
        assert started(where) == (attrs.evolve(identity, generation=NOW_MS, boot_id=_ANY), [])
        assert (where / "identity.damaged").read_bytes() == whole[:length]


def test_a_file_with_a_flipped_bit_is_never_used(state):
    value = {"node_id": "00" * 16, "generation": 7, "machine": "aaaa"}
    state.save(IDENTITY_FILE, value)
    file = state.path / "identity.json"
    whole = file.read_bytes()
    for place in range(len(whole)):
        for bit in range(8):
            changed = bytearray(whole)
            changed[place] ^= 1 << bit
            file.write_bytes(changed)
            assert state.load(IDENTITY_FILE) in (None, value)


@pytest.mark.parametrize(
    "junk",
    [
        b"",
        b"\0" * 4096,
        b"null",
        b"[]",
        b'"text"',
        b"17",
        b"{}",
        b'{"sum": 1}',
        b'{"value": 1}',
        b'{"sum": null, "value": null}',
        b"[" * 100_000,
        b'{"sum": "x", "value": ' + b"9" * 10_000 + b"}",
        '{"sum": "x", "value": "\ud800"}'.encode("utf-8", "surrogatepass"),
        b'{"sum": "x", "value": "\\ud800"}',
        b'{"sum": "x", "value": NaN}',
        os.urandom(512),
    ],
)
def test_malformed_state_file_is_reported_as_damaged_and_loads_as_none(state, junk):
    (state.path / "labels.json").write_bytes(junk)
    assert state.load("labels") is None
    assert [event for event, _ in state.warnings] == ["state.damaged"]


def test_unreadable_state_file_is_reported_as_damaged_and_can_be_replaced(state):
    (state.path / "labels.json").mkdir()
    assert state.load("labels") is None
    assert [event for event, _ in state.warnings] == ["state.damaged"]
    state.save("labels", {"zone": "b"})
    assert state.load("labels") == {"zone": "b"}


@pytest.mark.parametrize(
    ("error", "code"), [(OSError(5, "Input/output error"), 78), (PermissionError(13, "Permission denied"), 77)]
)
def test_read_error_on_the_identity_file_does_not_change_the_node_id(where, machine, monkeypatch, error, code):
    before, _ = started(where)
    directory = StateDirectory(where)

    def refuse(directory, path):
        raise error

    with monkeypatch.context() as broken:
        broken.setattr(StateDirectory, "_read_and_make_private", refuse)
        with pytest.raises(ShoalError, match=error.strerror) as caught:
            create_identity_for_new_run(directory, NOW_MS)
    directory.close()
    assert caught.value.exit_code == code
    assert directory.warnings == []
    assert started(where)[0].node_id == before.node_id


def test_inaccessible_state_directory_raises_no_permission(where, monkeypatch):
    def refuse(path, *_flags):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(NoPermission, match="the state directory cannot be used"):
        StateDirectory(where)


def test_unwritable_state_directory_raises_no_permission_when_opened(where, machine, monkeypatch):
    before, _ = started(where)
    with monkeypatch.context() as unwritable:
        unwritable.setattr(os, "access", lambda *_arguments, **_options: False)
        with pytest.raises(NoPermission, match="the state directory cannot be used"):
            StateDirectory(where)
    assert started(where)[0].node_id == before.node_id, "the lock is released"


@pytest.mark.parametrize(
    "value",
    [
        {"node_id": "00" * 16, "generation": 1},
        {"node_id": "00" * 15, "generation": 1, "machine": "aaaa"},
        {"node_id": "zz" * 16, "generation": 1, "machine": "aaaa"},
        {"node_id": 7, "generation": 1, "machine": "aaaa"},
        {"node_id": "00" * 16, "generation": True, "machine": "aaaa"},
        {"node_id": "00" * 16, "generation": -1, "machine": "aaaa"},
        {"node_id": "00" * 16, "generation": 2**63, "machine": "aaaa"},
        {"node_id": "00" * 16, "generation": 1.5, "machine": "aaaa"},
        ["00" * 16, 1, "aaaa"],
        "identity",
    ],
)
def test_invalid_identity_file_is_reported_and_kept_with_a_damaged_suffix(where, machine, value):
    directory = StateDirectory(where)
    directory.save(IDENTITY_FILE, value)
    identity = create_identity_for_new_run(directory, NOW_MS)
    directory.close()
    assert identity.node_id != bytes(16)
    assert [event for event, _ in directory.warnings] == ["state.damaged"]
    assert json.loads((where / "identity.damaged").read_text())["value"] == value


# Identity and generations


class _Any:
    def __eq__(self, other):
        return True

    __hash__ = None


_ANY = _Any()


def test_a_restart_is_a_new_generation_of_the_same_node(where, machine):
    first, _ = started(where)
    second, warnings = started(where, NOW_MS + 5)
    assert (first.node_id, first.generation) == (second.node_id, NOW_MS)
    assert second.generation == NOW_MS + 5
    assert first.boot_id != second.boot_id
    assert (len(first.node_id), len(first.boot_id), warnings) == (16, 8, [])


def test_generation_increases_at_each_start_even_if_the_clock_goes_back(where, machine):
    generations = [started(where, ms)[0].generation for ms in (NOW_MS, NOW_MS, NOW_MS - DAY_MS, 0, NOW_MS + 2)]
    assert generations == [NOW_MS, NOW_MS + 1, NOW_MS + 2, NOW_MS + 3, NOW_MS + 4]


def test_generation_is_saved_to_disk_before_the_identity_is_returned(state, machine):
    identity = create_identity_for_new_run(state, NOW_MS)
    stored = json.loads((state.path / "identity.json").read_text())["value"]
    del stored["boot"]
    assert stored == {"node_id": identity.node_id.hex(), "generation": NOW_MS, "machine": "aaaa"}


def test_next_start_uses_a_higher_generation_than_any_saved_while_running(where, machine):
    directory = StateDirectory(where)
    identity = create_identity_for_new_run(directory, NOW_MS)
    save_identity(directory, attrs.evolve(identity, generation=NOW_MS + DAY_MS))
    directory.close()
    again, _ = started(where, NOW_MS + 1)
    assert (again.node_id, again.generation) == (identity.node_id, NOW_MS + DAY_MS + 1)


@pytest.mark.parametrize(("stored", "same"), [(GENERATION_CAP - 1, True), (GENERATION_CAP, False)])
def test_new_node_id_is_created_when_the_generation_reaches_its_maximum(where, machine, stored, same):
    first, _ = started(where)
    directory = StateDirectory(where)
    save_identity(directory, attrs.evolve(first, generation=stored))
    directory.close()
    second, _ = started(where, NOW_MS)
    assert (second.node_id == first.node_id) is same
    assert second.generation == (GENERATION_CAP if same else NOW_MS)


def test_node_gets_a_new_id_after_a_far_future_clock_exhausts_its_generation_counter(where, machine):
    first, _ = started(where, 2**70)
    assert first.generation == GENERATION_CAP
    assert started(where)[0].node_id != first.node_id


def test_state_directory_copied_to_another_machine_gets_a_new_node_id(where, machine, tmp_path):
    first, _ = started(where)
    shutil.copytree(where, tmp_path / "copy")
    machine("bbbb\n")
    copied, warnings = started(tmp_path / "copy")
    assert copied.node_id != first.node_id
    assert warnings == ["state.copied"]
    again, warnings = started(tmp_path / "copy", NOW_MS + 1)
    assert (again.node_id, warnings) == (copied.node_id, [])
    machine("aaaa\n")
    assert started(where)[0].node_id == first.node_id


@pytest.mark.parametrize("unknown", ["", "\n", "uninitialized\n"])
def test_missing_machine_id_does_not_change_the_node_id(where, machine, unknown):
    first, _ = started(where)
    machine(unknown)
    assert started(where)[0].node_id == first.node_id
    machine("bbbb\n")
    assert started(where)[0].node_id == first.node_id


def test_each_start_gets_a_new_node_id_without_a_state_directory():
    first, second = create_identity_for_new_run(None, NOW_MS), create_identity_for_new_run(None, NOW_MS)
    assert first.node_id != second.node_id
    assert first.generation == second.generation == NOW_MS
    save_identity(None, first)


# The lock


def test_second_agent_cannot_open_a_state_directory_in_use(where):
    first = StateDirectory(where)
    with pytest.raises(StateInUse, match=str(where)) as caught:
        StateDirectory(where)
    assert caught.value.exit_code == 75
    first.close()
    StateDirectory(where).close()


def test_state_directory_lock_is_released_when_its_process_dies(where):
    holder = (
        "import sys, os, pathlib\n"
        "from shoal.agent.node.state.directory import StateDirectory\n"
        "held = StateDirectory(pathlib.Path(sys.argv[1]))\n"
        "os._exit(9)\n"
    )
    subprocess.run([sys.executable, "-c", holder, str(where)], check=False)
    assert (where / "lock").exists()
    StateDirectory(where).close()


def test_a_child_does_not_inherit_the_lock(where):
    directory = StateDirectory(where)
    child = subprocess.Popen(["sleep", "60"], close_fds=False)
    try:
        directory.close()
        StateDirectory(where).close()
    finally:
        child.kill()
        child.wait()


def test_a_path_that_is_no_directory_is_a_configuration_error(tmp_path):
    (tmp_path / "file").write_text("precious")
    for path in (tmp_path / "file", tmp_path / "file" / "below", tmp_path / ("x" * 300)):
        with pytest.raises(StateUnusable, match="cannot be used") as caught:
            StateDirectory(path)
        assert caught.value.exit_code == 78
    assert (tmp_path / "file").read_text() == "precious"


def test_failed_save_raises_an_error_that_names_the_file(state):
    (state.path / ".labels.draft").mkdir()
    with pytest.raises(StateUnusable, match=r"labels\.json cannot be used: Is a directory"):
        state.save("labels", {})


def test_state_directory_grants_no_permissions_to_other_users(where, state):
    assert where.stat().st_mode & 0o007 == 0


@pytest.mark.parametrize("umask", [0, 0o022, 0o077])
def test_state_files_get_mode_0600_under_any_umask(where, umask):
    os.umask(umask)
    state = StateDirectory(where)
    state.save("labels", {"a": 1})
    create_identity_for_new_run(state, NOW_MS)
    state.close()
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in where.iterdir()}
    assert modes == {"labels.json": 0o600, "identity.json": 0o600, "lock": 0o600}
    assert stat.S_IMODE(where.stat().st_mode) == 0o750


def test_too_permissive_modes_are_fixed_with_a_warning(where):
    state = StateDirectory(where)
    state.save("labels", {"a": 1})
    state.close()
    (where / "labels.json").chmod(0o666)
    where.chmod(0o777)
    state = StateDirectory(where)
    assert state.load("labels") == {"a": 1}
    assert [event for event, _ in state.warnings] == ["state.permissions_fixed"] * 2
    assert stat.S_IMODE((where / "labels.json").stat().st_mode) == 0o600
    assert stat.S_IMODE(where.stat().st_mode) == 0o755
    state.close()


def test_too_permissive_file_is_rewritten_if_chmod_fails(where, monkeypatch):
    """A file that root restored belongs to root, so the agent's user cannot change its mode."""
    state = StateDirectory(where)
    state.save("labels", {"a": 1})
    file = where / "labels.json"
    file.chmod(0o644)

    def refuse(*_arguments):
        raise PermissionError(1, "Operation not permitted")

    with monkeypatch.context() as foreign:
        foreign.setattr(os, "fchmod", refuse)
        assert state.load("labels") == {"a": 1}
    state.retry_queued_writes()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert state.load("labels") == {"a": 1}
    state.close()


def test_symlink_in_the_state_directory_is_not_followed(where, tmp_path):
    """Root once wrote the identity through a link that another user had made, over a file of root."""
    precious = tmp_path / "precious"
    precious.write_text("precious")
    state = StateDirectory(where)
    for name in (".labels.draft", "labels.json"):
        (where / name).symlink_to(precious)
    assert state.load("labels") is None
    state.save("labels", {"a": 1})
    assert precious.read_text() == "precious"
    assert state.load("labels") == {"a": 1}
    state.close()
    (where / "lock").unlink()
    (where / "lock").symlink_to(tmp_path / "made")
    StateDirectory(where).close()
    assert not (tmp_path / "made").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: another user must own the file")
def test_a_file_of_another_user_is_ignored(where):
    """All users could write to the directory. Its mode is corrected, but a file's owner could still change the file."""
    state = StateDirectory(where)
    state.save("labels", {"arch": "arm64"})
    os.chown(where / "labels.json", 12345, 12345)
    os.chown(where / "lock", 12345, 12345)
    state.close()
    again = StateDirectory(where)
    assert again.load("labels") is None
    ((event, fields),) = again.warnings
    assert (event, fields["why"]) == ("state.damaged", "the file belongs to another user (uid 12345)")
    assert (where / "lock").stat().st_uid == 0
    again.close()


def test_state_file_without_read_permission_is_renamed_as_damaged(where, monkeypatch):
    """After root had restored one file from a backup, each start once ended with exit code 77."""
    state = StateDirectory(where)
    state.save("labels", {"a": 1})
    opened = os.open

    def refuse(path, *arguments, **options):
        if path == "labels.json":
            raise PermissionError(13, "Permission denied")
        return opened(path, *arguments, **options)

    with monkeypatch.context() as foreign:
        foreign.setattr(os, "open", refuse)
        assert state.load("labels") is None
    assert [(event, fields["why"]) for event, fields in state.warnings] == [
        ("state.damaged", "the agent's user may not read the file")
    ]
    assert json.loads((where / "labels.damaged").read_text())["value"] == {"a": 1}
    state.close()


def test_a_pipe_in_place_of_a_file_does_not_block_the_start(where):
    state = StateDirectory(where)
    os.mkfifo(where / "identity.json")
    assert state.load("identity") is None
    assert state.warnings[0][1]["why"] == "the path is not a regular file"
    state.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: another user must own the directory")
@pytest.mark.parametrize("linked", [False, True])
def test_a_directory_that_another_user_made_is_not_trusted(where, linked):
    place = where.parent / "theirs"
    place.mkdir()
    os.chown(place, 12345, 12345)
    if linked:
        os.chown(place, 0, 0)
        where.symlink_to(place)
        os.lchown(where, 12345, 12345)
    with pytest.raises(NoPermission, match="belongs to the user with id 12345"):
        StateDirectory(where if linked else place)
    assert list(place.iterdir()) == []


def test_concurrent_saves_from_several_threads_leave_one_complete_value(tmp_path):
    """The event loop saves labels while a thread repeats a write that had failed."""
    state = StateDirectory(tmp_path / "state")
    state.queue_for_retry("labels", {"kept": 1})
    with ThreadPoolExecutor(4) as pool:
        work = [pool.submit(state.save, "labels", {"n": n}) for n in range(40)]
        work += [pool.submit(state.retry_queued_writes) for _ in range(40)]
        for each in work:
            each.result()
    assert state.write_error == ""
    assert state.write_counts[False] == 0
    assert state.load("labels") in ({"n": n} for n in range(40))
    state.close()


@pytest.mark.parametrize("depth", ["state", "mine/state"])
def test_state_directory_inside_a_world_writable_directory_is_refused(tmp_path, depth):
    """Users could replace the directory between two writes, and so choose the identity of the agent."""
    shared = tmp_path / "shared"
    shared.mkdir()
    (shared / depth).mkdir(parents=True, mode=0o700)
    shared.chmod(0o777)
    with pytest.raises(NoPermission, match="every user can replace the directory"):
        StateDirectory(shared / depth)
    shared.chmod(0o1777)
    StateDirectory(shared / depth).close()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: another user must own the link")
def test_symlink_owned_by_another_user_in_the_state_path_is_refused(tmp_path):
    """The directory behind the link belongs to root, so checking only its owner is not enough."""
    (tmp_path / "etc" / "shoal").mkdir(parents=True)
    (tmp_path / "link").symlink_to(tmp_path / "etc")
    os.lchown(tmp_path / "link", 12345, 12345)
    for name in ("shoal", "new"):
        with pytest.raises(NoPermission, match="belongs to the user with id 12345"):
            StateDirectory(tmp_path / "link" / name)
    assert [path.name for path in (tmp_path / "etc").rglob("*")] == ["shoal"]
    os.lchown(tmp_path / "link", 0, 0)
    StateDirectory(tmp_path / "link" / "shoal").close()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: another user must own the link")
def test_state_directory_later_replaced_by_another_users_symlink_is_not_written_to(where, state, tmp_path):
    """The owner of a parent directory can replace the state directory by a link to one of root's directories."""
    state.save("labels", {"a": 1})
    where.rename(tmp_path / "aside")
    precious = tmp_path / "etc"
    precious.mkdir()
    where.symlink_to(precious)
    os.lchown(where, 12345, 12345)
    with pytest.raises(StateUnusable, match="belongs to the user with id 12345"):
        state.save("labels", {"a": 2})
    with pytest.raises(NoPermission):
        state.load("labels")
    assert list(precious.iterdir()) == []


def test_save_writes_to_the_original_directory_if_a_symlink_replaces_it_mid_write(where, state, tmp_path, monkeypatch):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    real_fchmod = os.fchmod

    def turn(handle, mode):
        where.rename(tmp_path / "aside")
        where.symlink_to(elsewhere)
        real_fchmod(handle, mode)

    monkeypatch.setattr(state_module.os, "fchmod", turn)
    state.save("labels", {"a": 1})
    assert (tmp_path / "aside" / "labels.json").exists()
    assert list(elsewhere.iterdir()) == []


LOADERS = {
    "identity": lambda state: create_identity_for_new_run(state, NOW_MS),
    "schedule": lambda state: NodeSchedule(state, print),
    "history": lambda state: Histories(state, print, dict, Clock()),
    "claims": lambda state: ClaimManager(state, Clock(), machine=None),
    "keys": load_stored_keys,
    "labels": DynamicLabels.load,
    "peers": load_peer_addresses,
}


@pytest.mark.parametrize(
    ("name", "value"),
    [*((name, 7) for name in LOADERS), ("claims", {"boot": "", "claims": [], "fence": float("inf")})],
)
async def test_state_file_with_the_wrong_structure_is_renamed_as_damaged(state, where, name, value):
    state.save(name, value)
    LOADERS[name](state)
    assert [event for event, _ in state.warnings] == ["state.damaged"]
    assert (where / f"{name}.damaged").exists()


def test_save_interrupted_by_a_nested_save_does_not_deadlock(tmp_path):
    interruptions = []

    def interrupt(frame, event, _argument):
        if event == "line" and frame.f_code.co_filename == state_module.__file__:
            interruptions.append(frame.f_lineno)
            state.save("schedule", len(interruptions), is_synced=False)
        return interrupt

    def save_traced():
        sys.settrace(interrupt)
        state.save("labels", "whole", is_synced=False)

    with contextlib.closing(StateDirectory(tmp_path / "state")) as state:
        saving = threading.Thread(target=save_traced, daemon=True)
        saving.start()
        saving.join(PATIENCE)
        assert not saving.is_alive(), f"deadlock at line {interruptions[-1]}"
        assert (state.load("labels"), state.load("schedule")) == ("whole", len(interruptions))

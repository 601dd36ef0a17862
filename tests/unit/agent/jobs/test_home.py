"""A store in a home that fails, is shared with other nodes, or can hold no socket. The I/O errors are real ones."""

import contextlib
import errno
import os
import socket
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from shoal.agent.errors import StateInUse
from shoal.agent.jobs.queue import database, files
from shoal.agent.jobs.queue.batch import BatchJob
from shoal.agent.jobs.queue.client_messages import ListTasks
from shoal.agent.jobs.queue.database import StoreChangedExternally, StoreUnwritable
from shoal.agent.jobs.queue.multi_node.job_ids import JobIdAllocator
from shoal.agent.jobs.queue.multi_node.store_snapshot import StoreSnapshot
from shoal.agent.jobs.queue.process import listener
from shoal.agent.jobs.queue.process.lock import QueueLock, is_store_gone
from shoal.agent.jobs.queue.store import JobStore

DAY = 86400


def make_stale(directory):
    """Lets each read and write on the store's open descriptors fail, as after its home was mounted again."""
    if not Path("/proc/self/fd").is_dir():
        pytest.skip("needs /proc")
    useless = os.open(directory, os.O_RDONLY)
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if str(link.readlink()).startswith(f"{directory}/jobs.sqlite"):
                os.dup2(useless, int(link.name))
    os.close(useless)


def test_submit_on_a_stale_file_handle_fails_and_the_next_submit_is_stored(queue):
    queue.submit(3)
    make_stale(queue.directory)
    with pytest.raises(StoreUnwritable):
        queue.submit()
    assert queue.submit() == 2
    queue.restart()
    assert queue.states() == ["waiting"] * 4


def test_store_read_is_retried_until_a_stale_home_directory_recovers(queue):
    queue.submit(3)
    problems = []

    def regain(problem):
        problems.append(problem)
        if len(problems) < 3:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    queue.store._database.regain_lock = regain
    queue.store._database.execute("PRAGMA shrink_memory")
    make_stale(queue.directory)
    assert queue.states() == ["waiting"] * 3
    assert ["Stale" in problem for problem in problems] == [False, True, True]


def test_submit_succeeds_if_the_commit_reports_an_io_error_but_was_stored(queue, monkeypatch):
    class LosesTheReply(sqlite3.Connection):
        def __exit__(self, *error):
            super().__exit__(*error)
            lost = sqlite3.OperationalError("disk I/O error")
            lost.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
            raise lost

    connect = sqlite3.connect
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", lambda *args, **how: connect(*args, **how, factory=LosesTheReply))
        queue.restart()
    assert (queue.submit(), queue.submit()) == (1, 2)


def test_reopening_a_store_that_another_queue_has_written_raises_an_error(queue, spec):
    def other_queue(_problem):
        queue.store.close()
        with contextlib.closing(JobStore(queue.directory)) as other:
            other.add_job(BatchJob(spec=spec), [0], "other", 0)

    queue.store._database.regain_lock = other_queue
    with pytest.raises(StoreChangedExternally):
        queue.store._database.reopen()


@pytest.mark.parametrize("failures", [1, 99])
def test_store_is_not_renamed_as_damaged_after_a_read_error(queue, monkeypatch, failures):
    """SQLite reports EIO as a corrupt file."""
    queue.submit()
    sound, left = database._try_open_database_once, [None] * failures
    with monkeypatch.context() as patch, contextlib.suppress(StoreUnwritable):
        patch.setattr(
            database,
            "_try_open_database_once",
            lambda path, **how: left.pop() if left and path.startswith(queue.directory) else sound(path, **how),
        )
        queue.restart()
    queue.restart()
    assert (queue.states(), list(Path(queue.directory).glob("*damaged*"))) == (["waiting"], [])


def test_queue_lock_check_distinguishes_an_unmounted_home_from_a_moved_store(tmp_path):
    directory = tmp_path / "home/jobs/node"
    directory.mkdir(parents=True)
    (directory / files.STORE_FILE).touch()
    JobIdAllocator(str(directory)).allocate(0)
    with contextlib.closing(QueueLock(str(directory))) as lock, contextlib.closing(QueueLock(str(directory))) as other:
        lock.acquire()
        with pytest.raises(StateInUse):
            other.acquire()
        (tmp_path / "home").rename(tmp_path / "unmounted")
        assert not lock.is_intact
        with pytest.raises(FileNotFoundError):
            is_store_gone(str(directory), lock.descriptor)
        (tmp_path / "unmounted").rename(tmp_path / "home")
        lock.acquire()
        assert (lock.is_intact, is_store_gone(str(directory), lock.descriptor)) == (True, False)
        directory.rename(directory.with_name("taken"))
        assert (lock.is_intact, is_store_gone(str(directory), lock.descriptor)) == (False, True)


@pytest.mark.parametrize("has_links", [True, False])
def test_queue_listens_in_a_temporary_directory_if_the_home_cannot_hold_sockets(tmp_path, monkeypatch, has_links):
    def refuse(*_args):
        raise OSError(errno.EPERM, "Operation not permitted")

    bound, reached = listener._listening_socket, threading.Semaphore(0)
    monkeypatch.setattr(
        listener, "_listening_socket", lambda path: bound(path) if "/shoal-queue-" in path else refuse()
    )
    if not has_links:
        monkeypatch.setattr(os, "symlink", refuse)
    with contextlib.closing(
        listener.QueueListener(str(tmp_path), lambda each: (each.close(), reached.release()))
    ) as own:
        own.listen()
        assert (files.is_queue_listening(str(tmp_path)), reached.acquire(timeout=30), own.is_intact) == (
            True,
            True,
            True,
        )
        if has_links:  # as a client of release 0.3
            with socket.socket(socket.AF_UNIX) as client, contextlib.chdir(tmp_path):
                client.connect(files.SOCKET_FILE)
        with files.socket_address(str(tmp_path)) as address:
            Path(address).unlink()  # by a cleaner of /tmp
        assert not own.is_intact
        own.listen()
        assert files.is_queue_listening(str(tmp_path))
        with monkeypatch.context() as patch:
            patch.setattr(os, "getuid", lambda: -1)
            assert not files.is_queue_listening(str(tmp_path))


def test_queues_that_share_a_home_never_take_the_same_id(tmp_path):
    def hundred(node):
        numbers = JobIdAllocator(str(tmp_path / node))
        return [numbers.allocate(0) for _ in range(100)]

    with ThreadPoolExecutor() as pool:
        assert sorted(number for each in pool.map(hundred, "abcd") for number in each) == list(range(1, 401))


def test_new_job_id_is_higher_than_the_ids_used_by_a_queue_of_an_older_release(tmp_path, spec):
    (tmp_path / "old").mkdir()
    numbers = JobIdAllocator(str(tmp_path / "new"))
    with contextlib.closing(JobStore(str(tmp_path / "old"))) as old:
        for expected in (4, 7):
            for token in range(3):
                old.add_job(BatchJob(spec=spec), [0], f"{expected} {token}", 0)
            assert numbers.allocate(0) == expected
    assert numbers.allocate(0, excluded=8) == 9


def test_old_job_id_files_are_deleted_but_their_numbers_are_never_reused(tmp_path):
    for number in range(1, 6):
        assert JobIdAllocator(str(tmp_path / "a")).allocate(0) == number
        os.utime(tmp_path / "ids" / str(number), (0, 2 * DAY * number))
    assert sorted(path.name for path in (tmp_path / "ids").iterdir()) == ["4", "5"]


@pytest.mark.parametrize("is_running", [True, False])
def test_reading_another_nodes_job_database_does_not_modify_its_files(queue, is_running):
    queue.submit(3)
    queue.end(queue.start(), 0)
    queue.start()
    if not is_running:
        queue.store.close()
    before = {path: path.read_bytes() for path in Path(queue.directory).iterdir()}
    tasks = StoreSnapshot(queue.directory).try_answer(ListTasks(), "alpha is down")["tasks"]
    expected = [("done", None), ("unknown", "alpha is down"), ("waiting", "alpha is down")]
    assert [(task["state"], task["reason"]) for task in tasks] == expected
    assert {path: path.read_bytes() for path in Path(queue.directory).iterdir()} == before


@pytest.mark.parametrize("kept_bytes", [0, 4096])
def test_a_damaged_store_of_another_node_stops_no_submit_and_is_left_alone(tmp_path, kept_bytes):
    (old := tmp_path / "old").mkdir()
    JobStore(str(old)).close()
    whole = (old / files.STORE_FILE).read_bytes()
    damaged = whole[:kept_bytes].ljust(len(whole), b"\xff") if kept_bytes else b""
    (old / files.STORE_FILE).write_bytes(damaged)
    assert JobIdAllocator(str(tmp_path / "new")).allocate(0) == 1
    with pytest.raises(StoreUnwritable, match="cannot be read"):
        StoreSnapshot(str(old))
    assert {path.name: path.read_bytes() for path in old.iterdir()} == {files.STORE_FILE: damaged}

"""Reading the part of a log that belongs to an attempt, against a queue that has the file in memory."""

import os
import random
import zlib

import pytest
from shoal.agent.errors import NoMatch
from shoal.agent.jobs.detached import copy_logs, log_pipe, runner_messages
from shoal.agent.jobs.model.keeper_messages import CopyEnded, CopyReady, CopyStarted, LogSpan
from shoal.agent.jobs.queue import task_logs
from shoal.agent.jobs.queue.batch import JobId
from shoal.agent.jobs.queue.client_messages import ListTasksOfAttempt
from shoal.agent.jobs.queue.multi_node.connections import LocalQueue
from shoal.agent.jobs.queue.reports import JobReports
from shoal.agent.jobs.queue.request_handler import answer_read_only_request
from shoal.agent.jobs.queue.task_logs import LogReader

PART = 8


class Queue:
    def __init__(self, content):
        self.content, self.requests = content, 0

    def read_log(self, _log, offset):
        while True:
            self.requests += 1
            if not (part := self.content[offset : offset + PART]):
                return
            yield part
            offset += len(part)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(task_logs, "_BLOCK_BYTES", PART)
    monkeypatch.setattr(task_logs, "_REMEMBERED_BYTES", PART)


def log(**span):
    return {"node_id": "a", "node": "alpha", "path": "/log", **span}


def read(reader, **span):
    return b"".join(reader.unread_chunks(log(**span)))


def test_log_reader_returns_the_whole_file_and_then_only_appended_bytes():
    reader = LogReader(queue := Queue(b"one\ntwo\nthree\n"))
    assert read(reader) == b"one\ntwo\nthree\n"
    queue.content += b"four\n"
    assert (read(reader), read(reader)) == (b"four\n", b"")


def test_overlapping_log_ranges_return_each_byte_once():
    for seed in range(200):
        chance, content = random.Random(seed), bytes(range(60))
        reader, seen = LogReader(Queue(content)), set()
        for _ in range(5):
            start = chance.randrange(70)
            end = chance.choice([None, start + chance.randrange(30)])
            assert read(reader, start=start, end=end) == bytes(sorted(set(content[start:end]) - seen)), seed
            seen |= set(content[start:end])


def test_log_tail_returns_the_last_lines_of_the_requested_byte_range():
    for seed in range(500):
        chance = random.Random(seed)
        content = bytes(chance.choices(b"\nab", k=chance.randrange(90)))
        start, lines = chance.randrange(20), chance.randrange(12)
        end = chance.choice([None, start + chance.randrange(90)])
        reader = LogReader(Queue(content))
        reader.skip_to_tail(log(start=start, end=end), lines)
        wanted = content[start:end].splitlines(keepends=True)[-lines:] if lines else []
        assert read(reader, start=start, end=end) == b"".join(wanted), seed


def test_the_tail_of_a_long_log_takes_few_requests():
    reader = LogReader(queue := Queue(b"line\n" * 1_000_000 + b"last"))
    reader.skip_to_tail(log(), 2)
    assert (read(reader), queue.requests < 55) == (b"line\nlast", True)


@pytest.mark.parametrize("end", [None, 8])
@pytest.mark.parametrize("content", [b"x\n", b"new\n", b"a longer error\n"])
def test_log_overwritten_since_the_attempt_began_is_read_in_full(content, end):
    span = {"start": 4, "end": end, "mark": [0, 4, zlib.crc32(b"old\n")]}
    assert read(LogReader(Queue(b"old\nnew\n")), **span) == b"new\n"
    assert read(LogReader(Queue(content)), **span) == content


@pytest.mark.parametrize("changed_at", [0, 99], ids=["head", "tail"])
def test_finished_output_is_read_only_until_it_is_overwritten(tmp_path, monkeypatch, changed_at):
    monkeypatch.setattr(copy_logs, "_SEAL_BYTES", PART)
    (path := tmp_path / "log").write_bytes(output := bytes(range(100)))
    span = copy_logs.seal_log_span(LogSpan(start=0, end=100), bytes(path)).to_map()
    assert read(LogReader(Queue(output + b"appended")), **span) == output
    with pytest.raises(NoMatch, match="/log on alpha has been overwritten"):
        read(LogReader(Queue(output.replace(bytes([changed_at]), b"\xff"))), **span)


@pytest.mark.parametrize(("content", "output"), [(b"old\n", b""), (b"own error\n", b"own error\n")])
def test_later_output_is_not_read_although_the_bytes_before_the_start_are_gone(tmp_path, content, output):
    (path := tmp_path / "log").write_bytes(content)
    span = LogSpan(start=4, end=len(content), mark=[0, 4, zlib.crc32(b"old\n")])
    sealed = copy_logs.seal_log_span(span, bytes(path)).to_map()
    assert read(LogReader(Queue(output + b"a later job\n")), **sealed) == output


@pytest.mark.parametrize(
    ("second", "is_overwritten"),
    [({"inode": 7, "has_emptied": True}, True), ({"inode": 8, "has_emptied": True}, None), ({"inode": 7}, None)],
    ids=["emptied", "another disk", "appended"],
)
def test_queue_notices_that_a_job_empties_the_log_of_a_running_one(queue, second, is_overwritten):
    for node, span in (("a", LogSpan(inode=7, has_emptied=True)), ("b", LogSpan(**second))):
        queue.submit()
        key = queue.prepare(node)
        queue.hear(key, node, ready=CopyReady())
        queue.hear(key, node, started=CopyStarted(at=queue.now, log=span))
    queue.restart()
    assert [logs[0].get("is_overwritten") for (logs,) in queue.tasks("logs")] == [is_overwritten, None]


def test_following_a_truncated_log_restarts_from_the_beginning():
    reader = LogReader(queue := Queue(b"one\ntwo\n"))
    reader.skip_to_tail(log(), 0)
    for queue.content in (b"short\n", b"now more than before\n"):
        assert (read(reader), read(reader)) == (queue.content, b"")


def test_size_limited_log_keeps_its_newest_lines_and_a_follower_reads_each_line_once(tmp_path, monkeypatch):
    monkeypatch.setattr(log_pipe, "MAX_LOG_BYTES", 200)
    reader, lines = LogReader(queue := Queue(b"")), [b"line %d\n" % number for number in range(100)]
    with (path := tmp_path / "log").open("ab+") as file:
        bounded = log_pipe.LogPipe(file.fileno(), is_bounded=True)
        for line in lines:
            os.write(bounded.write_fds[0], line)
            bounded.drain()
            queue.content = path.read_bytes()
            assert (read(reader), len(queue.content) <= 200) == (line, True)
        bounded.close()
    note, *kept = queue.content.splitlines(keepends=True)
    assert (note, kept) == (b"shoal: older lines were removed\n", lines[-max(12, len(kept)) :])


def test_follower_that_looks_while_a_log_is_trimmed_reads_no_line_twice(tmp_path, monkeypatch):
    def cut_and_look(file, size):
        look()
        cut(file, size)
        look()

    def look():
        queue.content = path.read_bytes()
        seen.append(read(reader))

    cut, seen, reader = os.ftruncate, [], LogReader(queue := Queue(b""))
    monkeypatch.setattr(log_pipe, "MAX_LOG_BYTES", 200)
    monkeypatch.setattr(os, "ftruncate", cut_and_look)
    with (path := tmp_path / "log").open("ab+") as file:
        bounded = log_pipe.LogPipe(file.fileno(), is_bounded=True)
        for line in (lines := [b"line %d\n" % number for number in range(100)]):
            os.write(bounded.write_fds[0], line)
            bounded.drain()
            look()
        bounded.close()
    assert b"".join(seen) == b"".join(lines)


def logs_of_attempt(queue, attempt):
    request = ListTasksOfAttempt(target=JobId(job=1), attempt=attempt)
    reports = JobReports(queue.store, queue.dispatcher, queue.now)
    (task,) = answer_read_only_request(request, queue.store, reports, 0)["tasks"]
    return [(log["node"], log["start"], log["end"]) for log in task["logs"]]


def test_queue_locates_the_logs_of_a_limited_number_of_earlier_attempts(queue, monkeypatch):
    monkeypatch.setattr("shoal.agent.jobs.queue.attempt._MAX_EARLIER_LOGS", 2)
    queue.submit()
    for node, start, end in (("a", 0, 10), ("a", 10, None), ("b", 0, 5), ("a", 30, 40)):
        key = queue.prepare(node)
        queue.hear(key, node, ready=CopyReady())
        started = CopyStarted(at=queue.now, log=LogSpan(start=start))
        queue.hear(key, node, started=started, ended=CopyEnded(code=1, log=LogSpan(start=start, end=end)))
        queue.store.retry_tasks(JobId(job=1))
        queue.restart()
        queue.dispatcher.reconcile_requests()
    found = [logs_of_attempt(queue, attempt) for attempt in range(1, 6)]
    assert found == [[], [("a", 10, 30)], [("b", 0, 5)], [("a", 30, 40)], []]


@pytest.mark.parametrize(
    ("node", "runners_file", "requests"), [("a", "log", 1), ("a", "outside-container", 4), ("b", "log", 4)]
)
def test_log_is_read_directly_only_if_it_is_the_runners_file(node, runners_file, requests, tmp_path, monkeypatch):
    monkeypatch.setattr(runner_messages, "_LOG_PART_BYTES", PART)
    (tmp_path / "log").write_bytes(b"one start, this ending")
    (tmp_path / "outside-container").write_bytes(b"one start, other ending")
    path, offsets = tmp_path / runners_file, []

    def call(request):
        offsets.append(request.offset)
        return runner_messages.read_log_part(runner_messages.ReadLog(path=bytes(path), offset=request.offset)).to_map()

    queue = LocalQueue("socket", "a")
    monkeypatch.setattr(queue, "call", call)
    assert b"".join(queue.read_log(log(node_id=node, path=str(tmp_path / "log")))) == path.read_bytes()
    assert len(offsets) == requests

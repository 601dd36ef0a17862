"""Reading the part of a log that belongs to an attempt, against a queue that has the file in memory."""

import random

import pytest
from shoal.agent.jobs.queue import task_logs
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


def log(**span):
    return {"node_id": "a", "node": "alpha", "path": "/log", **span}


def read(reader, **span):
    return b"".join(reader.new_parts(log(**span)))


def test_an_earlier_release_gives_the_whole_file_and_then_what_is_new():
    reader = LogReader(queue := Queue(b"one\ntwo\nthree\n"))
    assert read(reader) == b"one\ntwo\nthree\n"
    queue.content += b"four\n"
    assert (read(reader), read(reader)) == (b"four\n", b"")


def test_parts_that_overlap_give_each_byte_once():
    for seed in range(200):
        chance, content = random.Random(seed), bytes(range(60))
        reader, seen = LogReader(Queue(content)), set()
        for _ in range(5):
            start = chance.randrange(70)
            end = chance.choice([None, start + chance.randrange(30)])
            assert read(reader, start=start, end=end) == bytes(sorted(set(content[start:end]) - seen)), seed
            seen |= set(content[start:end])


def test_the_tail_is_the_last_lines_of_the_attempt():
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
    assert (read(reader), queue.requests < 50) == (b"line\nlast", True)

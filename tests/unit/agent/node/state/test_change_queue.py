import threading
from functools import partial

import pytest
import trio
from shoal.agent.node.state.change_queue import ChangeQueue, PlannedChange
from trio.testing import wait_all_tasks_blocked

from tests.deadlines import PATIENCE


class Letters:
    """A text in memory and on a disk. Each change appends a letter. The write of "!" fails."""

    def __init__(self):
        self.queue = ChangeQueue()
        self.memory = self.disk = ""
        self.writes, self.results = [], {}
        self.disk_works = threading.Event()

    def plan(self, letter):
        text = self.memory + letter
        return PlannedChange(store=partial(self._store, text), apply=partial(self._apply, text))

    def _store(self, text):
        assert self.disk_works.wait(PATIENCE)
        self.writes.append(text)
        if text.endswith("!"):
            raise OSError("the disk is full")
        self.disk = text

    def _apply(self, text):
        self.memory = text
        return text

    async def add(self, letter):
        try:
            self.results[letter] = await self.queue.execute(partial(self.plan, letter))
        except OSError as error:
            self.results[letter] = str(error)

    async def start(self, nursery, letters):
        for letter in letters:
            nursery.start_soon(self.add, letter)
            await wait_all_tasks_blocked()


@pytest.fixture
def letters():
    return Letters()


async def test_failed_write_does_not_affect_the_other_queued_changes(letters):
    async with trio.open_nursery() as nursery:
        await letters.start(nursery, "a!bc")
        assert (letters.memory, letters.results) == ("", {})
        letters.disk_works.set()
    assert letters.results == {"a": "a", "!": "the disk is full", "b": "ab", "c": "abc"}
    assert letters.memory == letters.disk == "abc"


async def test_queued_changes_are_still_stored_after_their_callers_are_cancelled(letters):
    async with trio.open_nursery() as nursery:
        await letters.start(nursery, "ab")
        nursery.cancel_scope.cancel()
        letters.disk_works.set()
        await letters.queue.wait_until_empty()
        assert letters.memory == letters.disk == "ab"


@pytest.mark.parametrize("first", ["a", "!"])
@pytest.mark.parametrize("turns", range(1, 7))
async def test_blocking_change_during_an_async_change_keeps_memory_and_disk_consistent(letters, first, turns):
    """After few turns of the loop, the first change is planned, but its thread has not started."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(letters.add, first)
        for _ in range(turns):
            await trio.lowlevel.checkpoint()
        letters.disk_works.set()
        result = letters.queue.execute_blocking(partial(letters.plan, "b"))
        assert result == letters.memory == letters.disk
    assert len(letters.writes) == 2
    assert letters.memory == letters.disk
    if first == "!":
        assert (letters.memory, letters.results) == ("b", {"!": "the disk is full"})
    else:
        assert (result, letters.results["a"], letters.memory) in {("ab", "a", "ab"), ("b", "ba", "ba")}


async def test_change_is_stored_while_trios_default_thread_limiter_is_exhausted(letters):
    limiter = trio.to_thread.current_default_thread_limiter()
    limiter.total_tokens = 1
    letters.disk_works.set()
    async with limiter, trio.open_nursery() as nursery:
        await letters.start(nursery, "a")
        assert limiter.statistics().tasks_waiting == 0
    assert letters.disk == "a"


async def test_a_change_is_stored_when_no_thread_can_start(letters, monkeypatch):
    async def no_thread(*_, **__):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(trio.to_thread, "run_sync", no_thread)
    letters.disk_works.set()
    await letters.add("a")
    assert letters.memory == letters.disk == "a"

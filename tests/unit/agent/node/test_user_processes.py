"""What an agent remembers of its users' job queues and proxies."""

import contextlib

import pytest
from shoal.agent.errors import Refused
from shoal.agent.node.clock import Clock
from shoal.agent.node.state.directory import StateDirectory
from shoal.agent.node.user_processes import FORGET_SECONDS, MAX_PER_USER, SILENT_SECONDS, UserProcess, UserProcesses


class Node:
    def __init__(self, state):
        self.state, self.now = state, 0.0
        self.restart()

    def restart(self):
        self.processes = UserProcesses(self.state, Clock(lambda: self.now, lambda: self.now))

    async def report(self, kind, key="", uid=1000, *, is_over=False):
        await self.processes.record(UserProcess(kind, uid, key or kind, "ann", "", 3, self.now), is_over=is_over)

    def stopped_after(self, seconds):
        self.now += seconds
        return {process.key: self.processes.has_stopped(process) for process in self.processes.current()}


@pytest.fixture
def node(tmp_path):
    with contextlib.closing(StateDirectory(tmp_path / "state")) as state:
        yield Node(state)


async def test_silent_proxy_is_forgotten_and_a_silent_queue_is_stopped_until_it_expires(node):
    await node.report("queue")
    await node.report("proxy")
    assert node.stopped_after(SILENT_SECONDS - 1) == {"queue": False, "proxy": False}
    assert node.stopped_after(1) == {"queue": True}
    await node.report("queue")
    assert node.stopped_after(0) == {"queue": False}
    assert node.stopped_after(FORGET_SECONDS) == {}


async def test_restarted_agent_remembers_a_queue_until_its_end_and_gives_it_time_to_report(node):
    await node.report("queue")
    node.now += 3600
    node.restart()
    assert node.stopped_after(0) == {"queue": False}
    assert node.stopped_after(SILENT_SECONDS) == {"queue": True}
    await node.report("queue", is_over=True)
    node.restart()
    assert node.stopped_after(0) == {}


async def test_repeated_reports_and_idle_queues_write_nothing(node):
    await node.report("queue")
    writes = node.state.write_counts[True]
    for _ in range(10):
        node.now += 3
        await node.report("queue")
        await node.report("proxy")
        await node.report("queue", "idle", is_over=True)
    assert node.state.write_counts[True] == writes


async def test_user_can_neither_fill_the_list_nor_end_the_queue_of_another(node):
    for number in range(MAX_PER_USER):
        await node.report("proxy", str(number))
    with pytest.raises(Refused, match="already lists"):
        await node.report("proxy")
    await node.report("queue", uid=1001)
    await node.report("queue", is_over=True)
    assert "queue" in node.stopped_after(0)


async def test_results_without_progress_stay_listed_as_stopped_and_do_not_crowd_out_a_queue(node):
    for number in range(MAX_PER_USER):
        await node.report("results", str(number))
    await node.report("queue")
    await node.report("results", "0", is_over=True)
    node.now += SILENT_SECONDS
    await node.report("results", "1")
    listed = node.stopped_after(0)
    assert ("0" in listed, listed["1"], listed["2"], "queue" in listed) == (False, False, True, True)


async def test_stalled_results_make_way_for_those_that_a_drain_must_wait_for(node):
    await node.report("results", "of another user", uid=1001)
    for number in range(MAX_PER_USER):
        await node.report("results", str(number))
    with pytest.raises(Refused, match="already lists"):
        await node.report("results", "new")
    node.now += SILENT_SECONDS
    await node.report("results", "0")
    await node.report("results", "new")
    has_stopped = node.stopped_after(0)
    assert (has_stopped["new"], has_stopped["0"], has_stopped["of another user"]) == (False, False, True)
    assert "1" not in has_stopped
    assert len(has_stopped) == MAX_PER_USER + 1

"""When each process of a job gets its SIGTERM: the keeper's own steps, on simulated processes in virtual time.

Each row is a program that users run. Add a row for a new kind of program, and change none.
"""

import math
from types import SimpleNamespace

import pytest
from shoal.agent.jobs import command, processes
from shoal.agent.jobs.job import JobTerms
from shoal.agent.jobs.lifecycle import family
from shoal.agent.jobs.lifecycle.deadlines import Deadlines, Step
from shoal.agent.jobs.messages import CANCELLED

GRACE, TWO_THIRDS = 120, 80
SPAWNED = b"python\0-c\0from multiprocessing.spawn import spawn_main\0"


def process(parent=0, **facts):
    """A sleeping Python. `load`: its share of a CPU. It lives from `begins` to `ends`, whatever it gets."""
    usual = {"has_handler": False, "joins": False, "load": 0, "begins": 0, "ends": math.inf, "files": []}
    usual |= {"cmdline": b"python\0train.py\0", "comm": b"python\n", "exe": b"/bin/python"}
    return SimpleNamespace(parent=parent, is_zombie=False, **{"is_fork": False, "is_active": False} | usual | facts)


def handler(parent=0, **facts):
    return process(parent, has_handler=True, **facts)


def fork(parent=1, **facts):
    return handler(parent, is_fork=True, **facts)


def loader(parent=1):
    return fork(parent, comm=b"pt_data_worker\n")


def spawned(parent=1, **facts):
    return process(parent, cmdline=SPAWNED, **facts)


# The processes, whose pids count from 1, and the second at which each gets SIGTERM.
JOBS = {
    # Since 0.3.0, all processes get it.
    "a program without a handler": ([process(), fork(), spawned()], [0, 0, 0]),
    "a shell with a loop in the background": ([handler(exe=b"/bin/bash"), fork()], [0, 0]),
    "a launcher of other commands": ([handler(joins=True), handler(1), process(1)], [0, 0, 0]),
    # Since 0.4.0, a program that saves keeps its helpers.
    "a trainer that computes and ends": ([handler(load=1, ends=50), fork(), loader(), spawned()], [0, 50, 50, 50]),
    "a trainer that waits for its disk": ([handler(is_active=True, ends=50), fork()], [0, 50]),
    "a trainer that uploads": ([handler(joins=True, ends=50), fork(), process(1, begins=0.1)], [0, 50, None]),
    "a trainer that joins its writer": ([handler(joins=True, ends=50), spawned(load=1, ends=49)], [0, None]),
    "a trainer that waits for a pool": ([handler(ends=50), spawned(load=1), spawned()], [0, 50, 50]),
    "a writer beside a data loader": ([handler(joins=True, ends=50), spawned(ends=49), loader()], [0, None, 50]),
    "a writer from a fork server": ([handler(ends=50), spawned(), process(2, is_fork=True, load=1)], [0, 50, 50]),
    # Since 0.5.0, helpers that can save get the time for it.
    "forked trainers that are joined": ([handler(joins=True), fork(load=1), fork(), spawned()], [0, 1, 1, TWO_THIRDS]),
    "a spawned trainer that is joined": ([handler(joins=True), spawned(has_handler=True)], [0, 1]),
    "a forked trainer that is polled": ([handler(load=0.01), fork(load=1)], [0, 10]),
    "a forked trainer whose parent computes": ([handler(load=1), fork(load=1)], [0, TWO_THIRDS]),
    "a forked trainer with its own helper": ([handler(joins=True), fork(ends=15), fork(2)], [0, 1, 15]),
    "an idle helper of a stalled save": ([handler(), fork()], [0, 30]),
    "an engine that has set its title": ([handler(ends=5), process(1, cmdline=b"VLLM::EngineCore\0\0")], [0, 5]),
    "a container's file system": ([handler(load=1, ends=50), handler(files=["/dev/fuse"])], [0, 50]),
    "a file system that is left alone": ([handler(files=["/dev/fuse"])], [0]),
}


@pytest.mark.parametrize(("job", "wanted"), JOBS.values(), ids=JOBS)
def test_each_process_gets_sigterm_once_and_at_its_time(job, wanted, monkeypatch):
    job, got, now = dict(enumerate(job, 1)), {}, 0

    def living():
        for each in job.values():
            each.cpu_s = each.load * now
        return {pid: each for pid, each in job.items() if each.begins <= now < each.ends}

    def kill(pid, _number):
        assert pid not in got
        got[pid] = now

    monkeypatch.setattr(processes, "kill", kill)
    monkeypatch.setattr(processes, "handles", lambda pid, _: job[pid].has_handler)
    monkeypatch.setattr(processes, "is_joining", lambda pid: job[pid].joins)
    monkeypatch.setattr(processes, "open_files", lambda pid: job[pid].files)
    monkeypatch.setattr(processes, "proc_file", lambda pid, name: getattr(job[pid], name))
    monkeypatch.setattr(family, "_executable", lambda pid: job[pid].exe)
    monkeypatch.setattr(command, "time", SimpleNamespace(monotonic=lambda: now))
    running = command.RunningCommand.__new__(command.RunningCommand)
    running._processes = living
    running.signal_all = lambda number: [kill(pid, number) for pid in living()]

    deadlines = Deadlines(JobTerms(grace_s=GRACE), now, is_detached=False)
    deadlines.started(now)
    deadlines.end(now, CANCELLED)
    while (steps := deadlines.take_due(now)) != [Step.KILL]:
        if steps == [Step.TERMINATE]:
            running.terminate()
        else:
            running.terminate_spared(needed_too=steps == [Step.END_SPARING])
        if running.has_spared and steps != [Step.END_SPARING]:
            deadlines.spared(now)
        now = deadlines.next_at()
    assert [got.get(pid) for pid in job] == pytest.approx(wanted, abs=0.5)

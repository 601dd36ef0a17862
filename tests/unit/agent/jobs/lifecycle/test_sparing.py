"""When the helpers of a program get their SIGTERM, in virtual time."""

from types import SimpleNamespace

import pytest
from shoal.agent.jobs.lifecycle import family

PROGRAM, FORK, LOADER, OTHER = 1, 2, 3, 4


def process(parent=0, **facts):
    usual = {"cpu_s": 0, "is_zombie": False, "is_fork": False, "is_active": False}
    return SimpleNamespace(parent=parent, **usual | facts)


def signalled(spared, family_at, joining=()):
    """Returns the time of each SIGTERM within a minute."""
    sparing = family.Sparing([PROGRAM, *spared], spared)
    return {pid: tick / 4 for tick in range(240) for pid in sparing.take_due(tick / 4, family_at(tick / 4), joining)}


@pytest.mark.parametrize(
    ("others_at", "joining", "at"),
    [
        pytest.param(lambda now: {PROGRAM: process(cpu_s=now / 5)}, [], None, id="computes"),
        pytest.param(lambda _: {PROGRAM: process(is_active=True)}, [], None, id="writes"),
        pytest.param(lambda _: {PROGRAM: process(), OTHER: process(PROGRAM)}, [PROGRAM], None, id="runs an upload"),
        pytest.param(lambda now: {PROGRAM: process(is_zombie=now >= 3)}, [], 3, id="ends"),
        pytest.param(lambda _: {PROGRAM: process()}, [PROGRAM], 1, id="joins"),
        pytest.param(lambda now: {PROGRAM: process(cpu_s=now / 100)}, [], 10, id="polls"),
    ],
)
def test_a_helper_is_spared_until_its_program_ends_or_only_waits(others_at, joining, at):
    assert (
        signalled({FORK: {PROGRAM}}, lambda now: others_at(now) | {FORK: process(PROGRAM, cpu_s=now)}, joining).get(
            FORK
        )
        == at
    )


def test_an_idle_loader_outlasts_a_longer_stall_of_its_trainer():
    assert signalled({LOADER: {PROGRAM}}, lambda _: {PROGRAM: process(), LOADER: process(PROGRAM)}) == {LOADER: 30}


def test_a_forked_trainer_keeps_its_own_loader():
    def family_at(now):
        return {PROGRAM: process(), FORK: process(PROGRAM, is_zombie=now >= 15), LOADER: process(FORK)}

    assert signalled({FORK: {PROGRAM}, LOADER: {PROGRAM, FORK}}, family_at, [PROGRAM]) == {FORK: 1, LOADER: 15}


def test_a_file_system_serves_all_other_processes(monkeypatch):
    monkeypatch.setattr(family.processes, "open_files", lambda pid: ["/dev/fuse"] if pid == OTHER else [])
    assert family.helpers({PROGRAM: process(), OTHER: process()}) == {OTHER: {PROGRAM}}
    assert family.helpers({OTHER: process()}) == {}

"""Real agents whose wall clocks differ by years agree on the age of runs and failures."""

import json

import pytest

YEARS = 365 * 86400.0
# The interpreter imports this module at its start, before anything reads the clock. `CLOCK_FILE` holds the offset.
SHIM = """
import os, time
_time, _time_ns = time.time, time.time_ns
def _wrong():
    with open(os.environ["CLOCK_FILE"]) as file:
        return float(file.read())
time.time = lambda: _time() + _wrong()
time.time_ns = lambda: _time_ns() + int(_wrong() * 1e9)
"""


class WrongClock:
    def __init__(self, directory, name):
        self.file = directory / f"{name}.clock"
        self.shims = directory / "shims"
        self.shims.mkdir(exist_ok=True)
        (self.shims / "sitecustomize.py").write_text(SHIM)

    def set(self, seconds):
        self.file.write_text(str(seconds))

    def start(self, agent, seconds):
        self.set(seconds)
        return agent.start(PYTHONPATH=str(self.shims), CLOCK_FILE=str(self.file)).ready()


@pytest.fixture
def clock(tmp_path):
    return lambda name: WrongClock(tmp_path, name)


def history(agent):
    """Maps (kind, node name, class of work) to seconds: how long a failure still counts, or minus the age of a run."""
    rows = agent.call("history")["history"]
    return {
        (row["what"], row["name"], row["workload_class"]): row["for_s"] if row["what"] == "failure" else -row["age_s"]
        for row in rows
    }


def agree(*agents):
    told = [history(agent) for agent in agents]
    if any(one.keys() != told[0].keys() for one in told):
        return False
    return all(
        max(times) - min(times) <= 2 for times in zip(*(one.values() for one in map(sorted_items, told)), strict=True)
    )


def sorted_items(told):
    return dict(sorted(told.items()))


def test_failure_and_run_history_agrees_between_nodes_whose_clocks_are_years_apart(agents, clock, eventually, shoal):
    right = agents("right").start().ready()
    seeds = {"gossip": {"seeds": [right.address]}}
    future, past = agents("future", **seeds), agents("past", **seeds)
    clock("future").start(future, 10 * YEARS)
    clock("past").start(past, -50 * YEARS)
    three = [right, future, past]
    eventually(lambda: all(len(agent.states()) == 3 for agent in three), "three members")

    work = {"right": "compile go", "future": "run a 7b model with ollama", "past": "transcode a video"}
    for agent in three:
        # A successful run clears the failures of its class, so it is recorded first.
        assert shoal("observe", "right", work[agent.name], "--took", "9s", agent=agent).returncode == 0
        done = shoal("fail", "right", "exec-crash", work[agent.name], agent=agent)
        assert done.returncode == 0, done.stderr
    eventually(lambda: len(history(right)) == 6 and agree(*three), "the same history on all")
    assert all(86_000 < left <= 86_400 for (what, _, _), left in history(future).items() if what == "failure")
    assert all(-60 <= age <= 0 for (what, _, _), age in history(past).items() if what == "run")

    late = agents("late", **seeds)
    clock("late").start(late, 5 * YEARS)
    eventually(lambda: agree(*three, late), "the same history on the agent that joined later")

    # The answer to the call and `doctor` both report a clock that differs from those of the other nodes.
    for agent, says in ((future, "3650 days ahead"), (past, "18250 days behind")):
        done = shoal("fail", "right", "timeout", agent=agent)
        assert done.returncode == 0
        assert "clock of this machine" in done.stderr
        told = shoal("doctor", "-o", "json", agent=agent)
        (found,) = [
            one for one in json.loads(told.stdout)["findings"] if one["check"] == "clock" and "this" in one["what"]
        ]
        assert "compared with its peers" in found["what"], says


def test_wall_clock_jump_does_not_change_when_recorded_failures_expire(agents, clock, eventually, shoal):
    one = agents("one").start().ready()
    two = agents("two", gossip={"seeds": [one.address]})
    wrong = clock("two")
    wrong.start(two, 10 * YEARS)
    eventually(lambda: len(one.states()) == len(two.states()) == 2, "two members")
    assert shoal("fail", "one", "exec-crash", agent=two).returncode == 0
    eventually(lambda: history(one) and agree(one, two), "the failure on both agents")
    wrong.set(0.0)
    eventually(lambda: shoal("fail", "two", "timeout", agent=two).stderr == "", "no warning once the clock is right")
    eventually(lambda: len(history(one)) == 2 and agree(one, two), "both failures on both agents")
    # The times are the same after a restart with the right clock.
    assert two.stop() == 0
    wrong.start(two, 0.0)
    eventually(lambda: len(history(two)) == 2 and agree(one, two), "the same history after a restart")
    # The clock was ten years ahead when the times were stored: a failure then counts no longer than one of now.
    assert two.stop() == 0
    wrong.start(two, -10 * YEARS)
    eventually(lambda: len(history(two)) == 2, "the stored failures")
    assert all(0 < left <= 2 * 86_400 for left in history(two).values())

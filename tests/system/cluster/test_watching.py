"""A `shoal watch` that is stopped costs the agent little, and shows the current state when it continues."""

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.deadlines import PATIENCE

# More events than fit into the agent's queue, the socket and the pipe of the reader together.
CHANGES = 3000


@pytest.fixture
def watching(directory, clean_environment):
    """Starts `shoal watch -o jsonl` on an agent. Returns the process and a function that reads its output."""
    started = []

    def watching(agent):
        out = directory / f"watch-{len(started)}"
        with out.open("wb") as file:
            command = [sys.executable, "-m", "shoal.agent.cli", "--socket", str(agent.socket), "watch", "-o", "jsonl"]
            process = subprocess.Popen(command, stdout=file, stderr=file, env=clean_environment())
        started.append(process)
        return process, lambda: [
            json.loads(line) for line in out.read_text().splitlines(keepends=True) if line[-1] == "\n"
        ]

    yield watching
    for process in started:
        process.kill()
        process.wait()


def test_a_stopped_watcher_gets_the_current_state_instead_of_all_missed_events(agents, watching, eventually):
    one = agents("one", node={"state_dir": ""}).start().ready()
    watcher, printed = watching(one)
    eventually(lambda: [event["event"] for event in printed()] == ["snapshot"])
    memory = psutil.Process(one.process.pid).memory_info().rss
    os.kill(watcher.pid, signal.SIGSTOP)
    with one.client() as client:
        for number in range(CHANGES):
            client.set_labels({"number": number})
        grown = psutil.Process(one.process.pid).memory_info().rss - memory
        os.kill(watcher.pid, signal.SIGCONT)
        eventually(lambda: printed()[-1].get("node", {}).get("labels", {}).get("number") == CHANGES - 1)
    numbers = [event["node"]["labels"]["number"] for event in printed() if event["event"] == "record"]
    assert len(numbers) < CHANGES
    assert numbers[:-1] == list(range(len(numbers) - 1)), "events that were on their way arrive completely and in order"
    assert grown < 16 << 20, f"a reader that stands still cost {grown} bytes"


def test_watch_command_exits_with_69_when_its_agent_stops(agents, watching):
    one = agents("one").start().ready()
    watcher, printed = watching(one)
    assert one.stop() == 0
    assert watcher.wait(PATIENCE) == 69
    assert printed

"""Runs every `shoal` command of the manual, on an encrypted cluster with the nodes of their examples."""

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

_ROOT = Path(__file__).parents[3]
# These pages need a cluster of their own kind.
OTHER_PAGES = ("jobs.md", "queue.md", "tools.md", "tutorial.md")
_PAGES = [_ROOT / "README.md", *(path for path in sorted(_ROOT.glob("docs/*/*.md")) if path.name not in OTHER_PAGES)]
MANUAL = "\n".join(path.read_text(encoding="utf-8") for path in _PAGES)
# Commands that take long are shortened. This machine must not be changed.
REPLACED = {
    "--nodes 200": "--nodes 20",
    "--crash 20": "--crash 2",
    "system install": "system install --dry-run --program /bin/sh",
}
# The fixture `agents` runs `shoal run`; `top` needs a terminal, and has its tests in tests/integration/cli/top.
# `init` and `invite` use the files of the machine, so tests/system/network/test_init.py runs them in namespaces.
# Jobs need their scripts and ssh; tests/system/jobs runs them.
ELSEWHERE = tuple(f"shoal {name}" for name in ("exec", "submit", "jobs", "logs", "init", "invite", "run", "top"))
# All other commands must end with 0.
EXIT_CODES = {
    "shoal explain 'gpu_nvidia, gpu_count>=4' gpu-box": 6,
    "shoal doctor --gpus": 1,  # simulated GPUs have no driver
}
COMMON = {"ram_mb": 128_000, "cpu_count": 32, "kernel": "6.1.0", "tool_git": True, "role": "web"}
GPUS = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24_564}
NODES = {
    "gpu-box": GPUS | {"region": "us-east", "zone": "a"},
    "small-gpu": GPUS | {"region": "us", "zone": "b", "gpu_count": 1},
    "dgx": GPUS | {"region": "eu", "zone": "c", "gpu_vram_mb": 81_920, "tool_vllm": True, "tool_llama_server": True},
    "cpu-box": {"region": "eu", "zone": "c"},
    "old-box": {"region": "eu", "zone": "c"},
}


def commands():
    """Yields the `shoal` commands in fenced blocks, without prompt, sudo and comment."""
    for block in re.findall(r"^```\w*\n(.*?)^```$", MANUAL, re.MULTILINE | re.DOTALL):
        for line in block.splitlines():
            if found := re.match(r"(?:\$ )?(?:sudo )?(shoal [a-z-].*)", line):
                yield re.split(r"\s+#", found[1])[0].strip()


WATCHES = [line for line in commands() if "watch" in line]
COMMANDS = [line for line in dict.fromkeys(commands()) if not line.startswith(ELSEWHERE) and line not in WATCHES]
SHOAL = [sys.executable, "-m", "shoal.agent.cli"]


@pytest.fixture
def place(directory):
    """The working directory, with the task file that the manual shows."""
    (directory / "job.toml").write_text(re.search(r"```toml\n(description = .*?)```", MANUAL, re.DOTALL)[1])
    subprocess.run([*SHOAL, "keys", "gen", "--out", "old.key"], cwd=directory, check=True)
    return directory


@pytest.fixture
def variables(agents, place, clean_environment, eventually):
    """Starts the cluster, and returns the environment for commands on `gpu-box`."""
    gossip, made = {"key_file": str(place / "old.key")}, []
    for rack, (name, labels) in enumerate(NODES.items()):
        made.append(
            agents(name, gossip=gossip, labels=COMMON | labels | {"rack": rack, "hostname": name}).start().ready()
        )
        gossip["seeds"] = [made[0].address]
    eventually(lambda: len(made[0].call("find", {"requirement": "has(rack)"})["nodes"]) == len(NODES), "all records")
    return clean_environment(SHOAL_API_SOCKET=str(made[0].socket))


def command_of(line):
    for written, used in REPLACED.items():
        line = line.replace(written, used)
    return [*SHOAL, *shlex.split(line)[1:]]


def test_every_command_of_the_manual_runs(place, variables):
    assert len(COMMANDS) > 15
    assert set(EXIT_CODES) <= set(COMMANDS)
    failed = []
    for line in COMMANDS:
        command, _, source = line.partition(" < ")
        how = {"cwd": place, "env": variables, "input": (place / source).read_text() if source else ""}
        done = subprocess.run(command_of(command), **how, capture_output=True, text=True, check=False, timeout=120)
        if done.returncode != EXIT_CODES.get(line, 0) or "Traceback" in done.stderr:
            failed.append(f"{line} ended with {done.returncode}\n{done.stdout}{done.stderr}")
    assert not failed, "\n".join(failed)


def test_every_watch_of_the_manual_shows_the_node_and_ends_with_ctrl_c(variables):
    assert WATCHES
    for line in WATCHES:
        # Without --foreground, timeout passes a signal on twice, and the second one could end Python while it exits.
        command = ["timeout", "--foreground", "60", *command_of(line)]
        with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as watch:
            assert any(b"gpu-box" in printed for printed in watch.stdout), line
            watch.send_signal(signal.SIGINT)
            assert b"Traceback" not in watch.stdout.read()
        assert watch.returncode in {0, 130}, line

"""Runs every `shoal` command of the READMEs, on one encrypted agent named as in their examples."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

_ROOT = Path(__file__).parents[3]
_READMES = [_ROOT / "README.md", *sorted(_ROOT.glob("[a-z]*/README.md")), _ROOT / "agent/client/README.md"]
READMES = "\n".join(path.read_text(encoding="utf-8") for path in _READMES)
# Commands that take long are shortened. The cluster has one node, and this machine must not be changed.
REPLACED = {
    "--nodes 200": "--nodes 20",
    "--crash 20": "--crash 2",
    "--members 3": "--members 1",
    "small-gpu": "gpu-box",
    "system install": "system install --dry-run --program /bin/sh",
}
# Commands that do not end have separate tests.
LASTING = ("shoal run", "shoal watch", "shoal top")
# 0: done; 3: no node fits, because this cluster has only one node; 5: refused, such as a second `shoal cordon`.
# `shoal explain` may also end with 6: this node does not fit.
EXPECTED = {0, 3, 5}


def commands():
    """Yields the `shoal` commands in fenced blocks, without prompt, sudo and comment."""
    for block in re.findall(r"^```\w*\n(.*?)^```$", READMES, re.MULTILINE | re.DOTALL):
        for line in block.splitlines():
            if found := re.match(r"(?:\$ )?(?:sudo )?(shoal [a-z-].*)", line):
                yield re.split(r"\s+#", found[1])[0].strip()


COMMANDS = [line for line in dict.fromkeys(commands()) if not line.startswith(LASTING) and "--watch" not in line]


SHOAL = [sys.executable, "-m", "shoal.agent.cli"]


@pytest.fixture
def place(directory):
    (directory / "job.toml").write_text('description = "run a 7b model"\n')
    subprocess.run([*SHOAL, "keys", "gen", "--out", "old.key"], cwd=directory, check=True)
    return directory


def test_every_command_of_the_readme_runs(agents, place, clean_environment):
    assert len(COMMANDS) > 15
    # The labels of the README's queries: a key that no node has gives a warning about a misspelling.
    labels = {
        "gpu_nvidia": True,
        "gpu_count": 2,
        "gpu_vram_mb": 24_564,
        "ram_mb": 64_000,
        "region": "us-east",
        "cpu_count": 16,
        "tool_docker": True,
        "kernel": "6.1.0",
    }
    agent = agents("gpu-box", gossip={"key_file": str(place / "old.key")}, labels=labels).start().ready()
    variables = clean_environment(SHOAL_API_SOCKET=str(agent.socket))
    for shown in COMMANDS:
        line = shown
        for written, used in REPLACED.items():
            line = line.replace(written, used)
        command = [*SHOAL, *shlex.split(line)[1:]]
        done = subprocess.run(
            command, cwd=place, env=variables, capture_output=True, text=True, check=False, timeout=120
        )
        expected = EXPECTED | ({6} if line.startswith("shoal explain") else set())
        assert done.returncode in expected, f"{line}\n{done.stdout}{done.stderr}"
        assert "Traceback" not in done.stderr, line

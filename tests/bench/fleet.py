"""Runs agents as processes on loopback and records what each reports, for `cluster.py` and `serf.py`.

Not a script. Times are in seconds of the monotonic clock.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import ClassVar

import trio

# Below the ephemeral range, so that no outgoing connection takes a port before its agent binds it.
PORTS = range(20000, 32000)


class Watched(ABC):
    """One agent process and its reports: state and label of every node, by node id, and each change with its time."""

    everybody_tells: ClassVar[bool] = True
    """True when all agents report a suspicion, and not only the one that suspects."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.log = directory / f"{name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.ready_at: float | None = None
        self.nodes: dict[str, dict[str, object]] = {}
        self.node_id = ""
        self.seen: list[tuple[float, str, str]] = []

    @property
    @abstractmethod
    def command(self) -> Sequence[str]:
        """Returns the command that starts the agent."""

    @abstractmethod
    async def watch(self) -> None:
        """Updates `nodes` and `seen` until the process ends. The first message marks the agent as ready."""

    @abstractmethod
    async def change_mark(self, value: int) -> None:
        """Changes the agent's label, and returns when the agent has accepted the change."""

    @abstractmethod
    def leave(self) -> None:
        """Tells the agent to leave the cluster and end."""

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def forget_all(self) -> None:
        """Clears what the agent reported before it was killed."""
        self.ready_at = None
        self.nodes = {}

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def alive(self) -> int:
        return sum(node["state"] == "alive" and node["mark"] is not None for node in self.nodes.values())

    def shows(self, node_id: str, key: str, value: object) -> bool:
        return self.nodes.get(node_id, {}).get(key) == value


class Fleet:
    """N agents in one directory. The first one is the seed of all, and starts at the same time."""

    def __init__(self, make: Callable[[Path, int], list[Watched]], count: int) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="shoal-bench-"))
        self.agents = make(self.directory, count)
        self.dead: set[str] = set()

    @property
    def live(self) -> list[Watched]:
        return [agent for agent in self.agents if agent.node_id not in self.dead]

    def stop(self) -> None:
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def kill(self) -> None:
        """Kills all processes."""
        running = [agent.process for agent in self.agents if agent.process is not None]
        for process in running:
            if process.poll() is None:
                process.kill()
        for process in running:
            process.wait()

    def false_failures(self, since: float = 0.0) -> int:
        """Counts the reported failures of nodes that were alive."""
        return sum(
            kind == "failed" and node not in self.dead and at >= since
            for agent in self.live
            for at, kind, node in agent.seen
        )


def free_ports(count: int) -> list[int]:
    """Returns ports of loopback that are free for both UDP and TCP."""
    found: list[int] = []
    for port in random.sample(PORTS, len(PORTS)):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp, socket.socket() as tcp:
            try:
                udp.bind(("127.0.0.1", port))
                tcp.bind(("127.0.0.1", port))
            except OSError:
                continue
        found.append(port)
        if len(found) == count:
            break
    return found


async def until(holds: Callable[[], bool], within: float) -> float | None:
    """Returns the time when the condition became true, to 10 ms, or None when it did not within that time."""
    end = time.monotonic() + within
    while not holds():
        if time.monotonic() > end:
            return None
        await trio.sleep(0.01)
    return time.monotonic()


def usage(pid: int) -> dict[str, float]:
    """Returns CPU seconds and memory in MiB of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    private = sum(int(line.split()[1]) for line in rollup if line.startswith("Private_"))
    return {
        "cpu": (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"),
        "rss": _number(Path(f"/proc/{pid}/status"), "VmRSS") / 1024,
        "private": private / 1024,
    }


def wakes(pids: list[int]) -> Counter[Path]:
    """Returns the voluntary context switches by thread. Their sum would fall when an idle thread ends."""
    found = Counter[Path]()
    for task in (task for pid in pids for task in Path(f"/proc/{pid}/task").iterdir()):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found[task] = _number(task / "status", "voluntary_ctxt_switches")
    return found


def _number(status: Path, key: str) -> int:
    for line in status.read_text().splitlines():
        name, _, value = line.partition(":")
        if name == key:
            return int(value.split()[0])
    raise RuntimeError(f"{status} has no {key}")


def udp_totals() -> int:
    """Returns the number of UDP datagrams that this network namespace has sent."""
    lines = [line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line.startswith("Udp:")]
    return int(dict(zip(lines[0], lines[1], strict=True))["OutDatagrams"])


def loopback_bytes() -> int:
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, rest = line.partition(":")
        if name.strip() == "lo":
            return int(rest.split()[8])
    raise RuntimeError("no loopback interface")


def lose(share: float) -> None:
    """Drops this share of the UDP and TCP packets on loopback at random, until the next call.

    They are dropped at the receiver, so the sender sees no error. Refused outside of a separate network namespace,
    because other programs of the machine would lose packets too.
    """
    if other := [name for _, name in socket.if_nameindex() if name != "lo"]:
        raise SystemExit(f"--loss is only for a namespace of its own (see --help); this one has {', '.join(other)}")
    way = "add chain ip lab way { type filter hook input priority 0; }"
    rule = f"add rule ip lab way meta l4proto {{ tcp, udp }} numgen random mod 1000 < {round(share * 1000)} drop"
    lines = ["add table ip lab", "delete table ip lab", *(["add table ip lab", way, rule] if share else [])]
    text = "".join(f"{line}\n" for line in lines)
    subprocess.run(["nft", "-f", "-"], input=text, text=True, check=True)


def summary(samples: Sequence[float | None]) -> dict[str, object]:
    """Returns the median and the maximum. None among the samples means never, and makes the maximum None."""
    done = sorted(sample for sample in samples if sample is not None)
    shown = [None if sample is None else round(sample, 3) for sample in samples]
    if not done:
        return {"samples": shown}
    worst = None if None in samples else round(done[-1], 3)
    return {"median": round(statistics.median(done), 3), "max": worst, "samples": shown}

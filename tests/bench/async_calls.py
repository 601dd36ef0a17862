"""Measures calls of `aio.Client` under asyncio and trio, beside another release under asyncio. Prints JSON.

    async_calls.py [PYTHON] [--rounds N]

PYTHON is the interpreter of an environment in which the other release is installed; by default this tree's, which shows
the noise. The three clients are processes that ask one agent, and take turns of 200 calls. So a change of the machine's
load affects all alike. Prints the medians of a call's latency and of the client's CPU time, and their ratios.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from claim_cycle import start_agent

# Takes one turn for each method name on its input, and prints the microseconds of a call: latency and CPU time.
CLIENT = """
import sys, time
from shoal.agent import aio

CALLS = 200

async def main():
    async with aio.Client(sys.argv[1]) as shoal:
        for name in sys.stdin:
            method = getattr(shoal, name.strip())
            await method()
            began = {clock: clock() for clock in (time.perf_counter, time.process_time)}
            for _ in range(CALLS):
                await method()
            print(*((clock() - start) / CALLS * 1e6 for clock, start in began.items()), flush=True)

if sys.argv[2] == "trio":
    import trio
    trio.run(main)
else:
    import asyncio
    asyncio.run(main())
"""


def measure(clients, method, rounds):
    turns = {name: [] for name in clients}
    for _ in range(rounds):
        for name, client in clients.items():
            print(method, file=client.stdin, flush=True)
            turns[name].append([float(figure) for figure in client.stdout.readline().split()])
    figures = {name: {} for name in clients}
    for column, what in enumerate(("latency", "cpu")):
        medians = {name: statistics.median(turn[column] for turn in turns[name]) for name in clients}
        for name, median in medians.items():
            figures[name] |= {f"{what}_us": round(median), f"{what}_ratio": round(median / medians["other"], 2)}
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("python", nargs="?", default=sys.executable)
    parser.add_argument("--rounds", type=int, default=30)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "empty.toml").touch()
        socket = start_agent(folder, "n0", None, stack, sys.executable).socket_path

        def client(python, loop):
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            return stack.enter_context(subprocess.Popen([python, "-B", "-c", CLIENT, socket, loop], **pipes))

        clients = {
            "other": client(options.python, "asyncio"),
            "asyncio": client(sys.executable, "asyncio"),
            "trio": client(sys.executable, "trio"),
        }
        print(json.dumps({method: measure(clients, method, options.rounds) for method in ("version", "find")}))


if __name__ == "__main__":
    main()

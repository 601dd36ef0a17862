"""The agents and the client whose Python calls `cycle_calls.py` counts. Not a script to run by hand.

    counted_process.py agent FLAG...      runs `shoal run`; the signal BEGIN starts a count, and END prints it
    counted_process.py client SOCKET N    waits for N nodes; then counts the work that each line of input names

Each answer is one line of JSON. A count maps functions to their numbers of calls.
"""

import cProfile
import json
import signal
import sys
from collections import Counter
from pathlib import Path

BEGIN, END = signal.SIGRTMIN, signal.SIGRTMIN + 1
CALLERS = 8
CYCLES = {
    "remote": {"require": "node.name!=n0"},
    "remote with wait": {"require": "node.name!=n0", "wait": True},
    "local": {"require": "node.name=n0"},
}
QUERY = "query"


def answer(value):
    print(json.dumps(value), flush=True)


def calls_by_function(profile):
    """Stops the profile, and returns its counts."""
    profile.disable()
    calls = Counter()
    for row in profile.getstats():
        if isinstance(row.code, str):  # a function in C
            continue
        file = "/".join(Path(row.code.co_filename).parts[-2:])
        calls[f"{file}:{row.code.co_qualname}"] += row.callcount
    profile.clear()
    return calls


def run_agent(profile):
    from shoal.agent.cli import main

    def begin(*_):
        answer(None)
        profile.enable()

    signal.signal(BEGIN, begin)
    signal.signal(END, lambda *_: answer(calls_by_function(profile)))
    sys.argv[1] = "run"
    sys.exit(main())


def run_client(profile, path, nodes):
    import asyncio

    from claim_cycle import SHARE, shoal_cycles
    from shoal.agent import Client, aio

    with Client(path) as client, asyncio.Runner() as runner:
        async_client = aio.Client(path)

        def run(work, times):
            if work in CYCLES:
                runner.run(shoal_cycles(async_client, CALLERS, times, CYCLES[work]))
                return
            for _ in range(times):
                assert client.find_suitable_nodes("gpu_nvidia", limit=1)

        client.wait(nodes, requirement="gpu_nvidia")
        # The first claim makes an agent load much code. If all agents did that at once, they would seem to be dead.
        for number in range(nodes):
            with client.reserve(gpus=SHARE, node=f"n{number}", wait=True):
                pass
        for work in (*CYCLES, QUERY):
            run(work, CALLERS)
        answer(None)
        for line in sys.stdin:
            asked = json.loads(line)
            profile.enable()
            run(*asked)
            answer(calls_by_function(profile))
        runner.run(async_client.close())


if __name__ == "__main__":
    counter = cProfile.Profile(subcalls=False, builtins=False)
    if sys.argv[1] == "agent":
        run_agent(counter)
    else:
        run_client(counter, sys.argv[2], int(sys.argv[3]))

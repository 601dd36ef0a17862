"""Measures how long the first request to an on-demand service waits, beyond the load of its model. Prints JSON.

    python tests/bench/on_demand.py [--rounds 9]

A proxy, the supervisors and the job queue are on the node `head`. The one GPU is on another agent of this machine,
which a stand-in for ssh reaches. The model is a web server that sleeps for a second. `floor_s` is the median time from
starting it directly to its first response, and is subtracted from the other figures.

`start_s`: the median wait while the GPU is free. `swap_s`: the same while an unused model holds the GPU. That includes
the 0.25 s for which a keeper leaves a withdrawn worker running, in case a request is on its way.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from shoal.agent import Client, open_proxy, supervise
from supervisors import wait_until

ENGINE = """
import http.server, sys, time
time.sleep(1)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.send_response(200)
        self.end_headers()
    def log_message(self, *_):
        pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
COMMAND = sys.executable, "-Sc", ENGINE
SSH = '#!/bin/sh\nwhile [ $# -gt 1 ]; do shift; done\nexec sh -c "$1"\n'
# Seconds after which a proxy's note on the last request is gone, so that the model counts as unused.
QUIET_SECONDS = 3


def ask(url):
    began = time.monotonic()
    urllib.request.urlopen(url, b"", timeout=60).close()
    return time.monotonic() - began


def floor():
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    began = time.monotonic()
    with subprocess.Popen([*COMMAND, str(port)]) as engine:
        while True:
            with contextlib.suppress(OSError):
                ask(f"http://127.0.0.1:{port}/")
                engine.kill()
                return time.monotonic() - began
            time.sleep(0.005)


def start_agent(stack, name, *flags):
    flags = [*flags, "--config", "empty.toml", "--name", name, "--socket", Path(f"{name}.sock").absolute()]
    flags += ["--no-detect", "--label=cpu_count=8", "--label=ram_mb=65536", "--bind", "127.0.0.1:0", "--until-eof"]
    line = [sys.executable, "-m", "shoal.agent.cli", "run", *flags]
    stack.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL))
    client = stack.enter_context(Client(f"{name}.sock"))
    wait_until(lambda: client.show().addr)
    return client


def measure(stack, rounds):
    head = start_agent(stack, "head")
    gpu = "--label=gpu_nvidia=true", "--label=gpu_count=1", "--label=gpu_vram_mb=24564"
    start_agent(stack, "gpu", "--join", head.show().addr, *gpu)
    wait_until(lambda: head.find(gpus=1))

    def clear():
        for worker in head.workers():
            head.cancel(worker.claim_id)
        wait_until(lambda: not head.call("claims", {"all": True})["claims"])

    stack.callback(clear)
    quietly = {"report": lambda _line: None}
    for name in "ab":
        stack.enter_context(supervise(name, idle="1h", gpus=1, command=[*COMMAND, "{port}"], **quietly)).wait(60)
    url = stack.enter_context(open_proxy("a", "b", listen=0, **quietly)).url
    floors, starts, swaps = [], [], []
    for _ in range(rounds):
        floors.append(floor())
        starts.append(ask(f"{url}/a/run"))
        time.sleep(QUIET_SECONDS)
        swaps.append(ask(f"{url}/b/run"))
        clear()
    least = statistics.median(floors)
    beyond = {"start_s": statistics.median(starts), "swap_s": statistics.median(swaps), "first_start_s": starts[0]}
    return {"floor_s": round(least, 2)} | {name: round(seconds - least, 2) for name, seconds in beyond.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=9)
    rounds = parser.parse_args().rounds
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="shoal-bench-", ignore_cleanup_errors=True))
        stack.enter_context(contextlib.chdir(directory))
        Path("empty.toml").touch()
        Path("ssh").write_text(SSH)
        Path("ssh").chmod(0o755)
        os.environ.update(
            SHOAL_SSH=f"{directory}/ssh", SHOAL_API_SOCKET=f"{directory}/head.sock", XDG_STATE_HOME=f"{directory}/state"
        )
        print(json.dumps(measure(stack, rounds) | {"load": round(os.getloadavg()[0], 1)}))


if __name__ == "__main__":
    main()

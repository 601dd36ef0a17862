"""A trainer or a model server for a container: `gpu_program.py saves|ignores|serves [PORT]`.

It appends its events to its GPU's file. A lock on that file stands for the GPU's memory.
"""

import fcntl
import os
import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

GPU = Path(f"/srv/gpu-{os.environ['CUDA_VISIBLE_DEVICES']}")
EVENTS = GPU.with_suffix(".events").open("a")


def note(event):
    print(event, file=EVENTS, flush=True)


def train(*, saves):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    signal.signal(signal.SIGTERM, lambda *_: None)  # shoal looks for a handler
    note("started")
    signal.sigwait([signal.SIGTERM])
    note("sigterm")
    # Saving takes 3 s, in which a second signal would arrive.
    while signal.sigtimedwait([signal.SIGTERM], 3 if saves else 3600):
        note("sigterm")
    print("saving", flush=True)
    note("saved")


class Server(BaseHTTPRequestHandler):
    def do_GET(self):
        if GPU.with_suffix(".hang").exists():
            GPU.with_suffix(".hang").unlink()
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            note("hung")
            time.sleep(3600)
        self.send_response(200)
        self.end_headers()
        if self.path == "/prompt":
            note("asked")
            # A drain gives up after 15 s without traffic and without use of the CPU.
            until = time.monotonic() + 25
            while time.monotonic() < until:
                sum(range(1_000_000))
                time.sleep(0.02)
            note("answered")


try:
    fcntl.flock(EVENTS, fcntl.LOCK_EX | fcntl.LOCK_NB)
except BlockingIOError:
    note("out-of-memory")
    raise
if sys.argv[1] == "serves":
    note("started")
    HTTPServer(("", int(sys.argv[2])), Server).serve_forever()
else:
    train(saves=sys.argv[1] == "saves")

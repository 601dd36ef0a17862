"""Imitates a training job or a model server inside a container: `gpu_program.py saves|ignores|serves [PORT]`.

`saves` writes a checkpoint after SIGTERM and exits, `ignores` keeps running after SIGTERM, and `serves` is an HTTP
server. The program appends its events to the file /srv/gpu-N.events, where N is the index of its GPU. It also locks
that file, so that a second program on the same GPU fails as if it were out of GPU memory.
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
    """Waits for SIGTERM, and logs each SIGTERM that arrives. If `saves` is true, pretends to save, and returns."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    # Install a handler that does nothing, because shoal checks whether a process handles SIGTERM.
    signal.signal(signal.SIGTERM, lambda *_: None)
    note("started")
    signal.sigwait([signal.SIGTERM])
    note("sigterm")
    # Pretend that saving takes 3 s (an hour if `saves` is false), and log any further SIGTERM that arrives in that
    # time.
    while signal.sigtimedwait([signal.SIGTERM], 3 if saves else 3600):
        note("sigterm")
    print("saving", flush=True)
    note("saved")


class Server(BaseHTTPRequestHandler):
    def do_GET(self):
        """Imitates a model server's response: sends status 200, and for the path /prompt then computes for 25 s.

        A test can create the file gpu-N.hang to make the server hang for an hour and ignore SIGTERM.
        """
        if GPU.with_suffix(".hang").exists():
            GPU.with_suffix(".hang").unlink()
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            note("hung")
            time.sleep(3600)
        self.send_response(200)
        self.end_headers()
        if self.path == "/prompt":
            note("asked")
            # Simulate a slow response: use the CPU for 25 s without sending anything. When shoal drains a server, it
            # gives up after 15 s of inactivity, and the test checks that CPU use counts as activity.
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

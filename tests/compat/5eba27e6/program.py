"""A program written against 5eba27e6. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import os
import sys
import tempfile
import time
from functools import partial
from urllib.request import urlopen

from shoal.agent import Client, submit, supervise

SERVER = [sys.executable, "-Sm", "http.server", "--bind", "127.0.0.1", "{port}"]
FIELDS = {"name", "instance", "handle", "state", "node", "node_id", "user", "claim_id", "started", "labels"}

with Client(sys.argv[1]) as shoal, tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
    with shoal.reserve(cpus=1, time="1h", node="gpu-box") as claim:
        assert 7100 < shoal.extend(claim.claim_id, "1h") <= 7200
        own = ("embed", "w1", "tcp://127.0.0.1:5555")
        with shoal.published(*own, claim_id=claim.claim_id, state="starting"):
            assert [worker.state for worker in shoal.workers("embed")] == ["starting"]
            with shoal.published(*own, claim_id=claim.claim_id, labels={"model": "minilm"}):
                (worker,) = shoal.workers("embed", key="user-42")
                assert (worker.node, worker.state, worker.labels["model"]) == ("gpu-box", "ready", "minilm")
                assert set(shoal.call("workers", {"name": "embed"})["workers"][0]) >= FIELDS

    os.environ["XDG_STATE_HOME"] = home  # the queue ends with its directory
    with tempfile.TemporaryDirectory() as empty:
        start = partial(submit, SERVER, health="/", cwd=empty, socket_path=sys.argv[1])
        with supervise("web", count=1, start=start, gpus=1, socket_path=sys.argv[1]) as supervisor:
            (worker,) = supervisor.wait()
        with urlopen(f"http://{worker.handle}/", timeout=30) as answer:
            assert answer.status == 200
        with supervise("web", count=0, socket_path=sys.argv[1]):
            pass
    while shoal.claims():
        time.sleep(0.1)
    assert not shoal.workers("web")

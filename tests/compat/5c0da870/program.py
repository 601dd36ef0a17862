"""A program written against 5c0da870. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import sys
import threading
import time

from shoal.agent import Client


def actor(started):
    with (
        Client(sys.argv[1]) as own,
        own.reserve(gpus=2, node="gpu-box") as claim,
        own.published("writer", "actor", "10.0.0.7:8000", claim_id=claim.claim_id),
    ):
        started.set()
        claim.lost.wait(60)
        time.sleep(0.3)


with Client(sys.argv[1]) as shoal:
    started = threading.Event()
    threading.Thread(target=actor, args=(started,)).start()
    assert started.wait(60)
    (worker,) = shoal.workers("writer")
    shoal.cancel(worker.claim_id)
    # A request after the program's own cancel waits for the actor to stop.
    with shoal.reserve(gpus=2, node="gpu-box") as claim:
        assert list(claim.gpus) == [0, 1]
    while shoal.claims():
        time.sleep(0.1)

"""A program written against 8e36826c. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import sys
import time

from shoal.agent import Client

with Client(sys.argv[1]) as shoal:
    # An actor with a health function is ready at once, and keeps its GPU while it stops.
    with (
        shoal.reserve(gpus=1, node="gpu-box", grace="5m") as claim,
        shoal.published("counter", "actor", "10.0.0.7:8000", claim_id=claim.claim_id, health=lambda: True),
    ):
        (worker,) = shoal.workers("counter", key="user-7", stable=True)
        assert (worker.handle, worker.state) == ("10.0.0.7:8000", "ready")
        assert shoal.cancel(claim.claim_id) > 200
        assert claim.lost.wait(30)
        assert 200 < claim.grace_left_s <= 300
        assert claim.claim_id in [each["claim_id"] for each in shoal.claims()]
    while shoal.claims():
        time.sleep(0.1)

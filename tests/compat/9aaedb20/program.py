"""A program written against 9aaedb20. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import os
import pickle
import sys
import tempfile

from shoal.agent import Client, Job, NotReserved, submit

with Client(sys.argv[1]) as shoal:
    with shoal.reserve(gpus=1, time="1h", wait=30, claim_id="timed") as claim:
        assert 3500 < claim["limit_s"] <= 3600
        assert [each["claim_id"] for each in shoal.claims(all=True)] == ["timed"]
        shoal.cancel("timed")
        assert claim.lost.wait(30)
    assert shoal.show().node_id == claim.node_id

with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:  # the queue ends with its directory
    os.environ["XDG_STATE_HOME"] = home
    here = {"node": "gpu-box", "socket_path": sys.argv[1], "cwd": home}
    sweep = submit(["echo", "task {}"], array=range(2), gpus=1, time="1h", name="sweep", **here)
    last = submit(["sh", "-c", "exit $CODE"], after=sweep, env={"CODE": "7", "PATH": os.defpath}, **here)
    assert (sweep.id, sweep.wait(60), last.wait(60)) == ("1", True, False)
    assert [(task["id"], task["state"], task["node"]) for task in sweep.tasks()] == [
        ("1_0", "done", "gpu-box"),
        ("1_1", "done", "gpu-box"),
    ]
    assert "task 1\n" in pickle.loads(pickle.dumps(sweep)).log(1)
    assert Job(2, sys.argv[1]).tasks()[0]["exit_code"] == 7
    assert last.retry() == 1
    last.cancel()
    assert not last.wait(60)
    try:
        submit(["true"], gpus=3, **here)
        sys.exit("there was a third GPU")
    except NotReserved as refusal:
        verdict = refusal.verdict
    assert verdict == "infeasible"

"""An agent of an earlier release reads what today's agent gossips of a busy GPU and of a lost one."""

import os

import pytest
from fake_nvidia import LOST, FakeDriver, gpu
from releases import RELEASES


@pytest.mark.parametrize("release", [pytest.param("78ccd073", marks=pytest.mark.big), RELEASES[-1]])
def test_a_busy_and_a_lost_gpu_are_seen_and_not_granted(agents, directory, eventually, release):
    working = gpu(0, used=3000, utilisation=99, processes=[[os.getpid(), 3000]])
    driver = FakeDriver(directory / "driver", working, gpu(1), gpu(2, 24_576, name="NVIDIA GeForce RTX 3090"))
    owner = agents("owner", detect={"enabled": True, "labels_dir": "", "probes_dir": ""})
    owner.start(**driver.environment).ready()
    asker = agents("asker", gossip={"seeds": [owner.address]}).of_release(release)
    asker.start().ready()
    driver.set(working, gpu(1), gpu(2, error=LOST))

    def gossiped():
        return [each["foreign_mb"] for node in asker.call("capacity")["nodes"] for each in node["gpus"]]

    lost = [0] if RELEASES.index(release) >= RELEASES.index("5eba27e6") else []  # listed since 0.4.0
    eventually(lambda: [row["state"] for row in asker.call("gpus")["gpus"]] == ["busy", "free", "faulty"], "the fault")
    eventually(lambda: asker.rows()["owner"]["labels"]["gpu_count"] == 2, "the gossip of the fault")
    eventually(lambda: gossiped() == [3000, 0, *lost], "the GPUs that are left")
    rows = asker.call("gpus")["gpus"]
    assert (rows[2]["model"], rows[2]["fault"]) == ("NVIDIA GeForce RTX 3090", "has fallen off the bus")
    granted = [asker.call("claim", {"claim_id": name, "node": "owner", "gpus": 1})["gpus"] for name in "ab"]
    assert granted == [[1], None]

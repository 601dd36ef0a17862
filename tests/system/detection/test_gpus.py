"""A real agent on a driver that loads late, loses a card and divides another."""

from fake_nvidia import LOST, NOT_LOADED, FakeDriver, gpu


def test_agent_detects_a_late_driver_a_lost_gpu_and_new_mig_slices_without_a_restart(agents, directory, eventually):
    driver = FakeDriver(directory / "driver", error=NOT_LOADED)
    agent = agents("box", detect={"enabled": True, "labels_dir": "", "probes_dir": ""})
    agent.start(**driver.environment, CUDA_VISIBLE_DEVICES="0,1,2").ready()

    def label(key):
        with agent.client() as client:
            return client.show().get(key)

    def claim(name):
        granted = agent.call("claim", {"claim_id": name, "gpus": 1})
        return dict(zip(granted["gpus"] or (), granted["gpu_uuids"] or (), strict=True))

    assert label("gpu_error") == "nvml:9"
    driver.set(gpu("GPU-a"), gpu("GPU-b"), gpu("GPU-c"), gpu("GPU-hidden"))
    eventually(lambda: label("gpu_count") == 4, "the late driver")
    assert label("gpu_error") is None

    slices = [gpu("MIG-x", 20096), gpu("MIG-y", 20096)]
    driver.set(gpu("GPU-a", error=LOST), gpu("GPU-b"), gpu("GPU-c", mig=slices), gpu("GPU-hidden"))
    eventually(lambda: label("gpu_mig"), "the slices")
    assert claim("a") | claim("b") | claim("c") | claim("d") == {1: "GPU-b", 2: "MIG-x", 4: "MIG-y"}
    assert label("gpu_error") == "nvml:15"

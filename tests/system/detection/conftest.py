import pytest
from fake_nvidia import FakeDriver


@pytest.fixture
def machine(agents, directory):
    """Starts an agent on a fake driver with these GPUs, and returns both."""

    def machine(*gpus, api=None, reserve=None, **driver):
        fake = FakeDriver(directory / "driver", *gpus, **driver)
        detect = {"enabled": True, "labels_dir": "", "probes_dir": ""}
        agent = agents("box", api=api or {}, reserve=reserve or {}, detect=detect)
        return agent.start(**fake.environment).ready(), fake

    return machine

import pytest
from fake_nvidia import FakeDriver


@pytest.fixture
def machine(agents, directory):
    """Starts an agent on a fake driver with these GPUs, and returns both."""

    def machine(*gpus, api=None, **driver):
        fake = FakeDriver(directory / "driver", *gpus, **driver)
        agent = agents("box", api=api or {}, detect={"enabled": True, "labels_dir": "", "probes_dir": ""})
        return agent.start(**fake.environment).ready(), fake

    return machine

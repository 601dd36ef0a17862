import pytest
from fake_nvidia import FakeDriver


@pytest.fixture
def machine(agents, directory):
    """Starts an agent on a fake driver with these GPUs, and returns both."""

    def machine(*gpus, within=(), **driver):
        fake = FakeDriver(directory / "driver", *gpus, **driver)
        agent = agents("box", detect={"enabled": True, "labels_dir": "", "probes_dir": ""})
        agent.within = within
        return agent.start(**fake.environment).ready(), fake

    return machine

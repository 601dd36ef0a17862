"""The fixture for tests of hardware detection, which starts a real agent on a fake NVIDIA driver."""

import pytest
from fake_nvidia import FakeDriver


@pytest.fixture
def machine(agents, directory):
    """Returns a function that starts an agent on a fake NVIDIA driver, and returns the agent and the `FakeDriver`.

    The positional arguments describe the GPUs (see `fake_nvidia.gpu`). `api` and `reserve` are tables of the agent's
    configuration. Other keywords go to `FakeDriver`.
    """

    def machine(*gpus, api=None, reserve=None, **driver):
        fake = FakeDriver(directory / "driver", *gpus, **driver)
        detect = {"enabled": True, "labels_dir": "", "probes_dir": ""}
        agent = agents("box", api=api or {}, reserve=reserve or {}, detect=detect)
        return agent.start(**fake.environment).ready(), fake

    return machine

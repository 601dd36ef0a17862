"""Settings of all tests: profiles for the property tests, deadlines, garbage collection, and handling of Ctrl-C.

The examples of property tests have no deadline, because test machines are shared. They are the same in every run,
so that the result depends only on the commit; `deploy/test --all` uses more of them. To search for new examples, run
`pytest tests/property --hypothesis-profile explore`, and add what it finds to the test as an explicit example.

A shell that runs the tests in the background makes them ignore Ctrl-C, and their child processes inherit that. So the
default handler is set again.
"""

import gc
import os
import signal
import tempfile

import pytest
from hypothesis import settings
from shoal.agent.node.gpus import expand_gpu_groups
from shoal.capabilities import DeviceGroup, NodeCapabilities

from . import deadlines, prerequisites

settings.register_profile("shoal", deadline=None, derandomize=True, max_examples=50)
settings.register_profile("big", deadline=None, derandomize=True, max_examples=200)
settings.register_profile("explore", deadline=None, max_examples=3000, print_blob=True)
settings.load_profile("shoal")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# A developer's own settings, such as the socket of a private agent, must not change the results.
for name in list(os.environ):
    if name.startswith("SHOAL_") and not name.startswith(("SHOAL_FUZZ_", "SHOAL_SOAK_", "SHOAL_TEST_")):
        del os.environ[name]

# The path of a Unix socket has at most 103 bytes, and macOS's own temporary folder takes half of them.
if len(tempfile.gettempdir()) > len("/var/tmp"):
    os.environ["TMPDIR"] = tempfile.tempdir = "/tmp"

# Simulations and property tests make many objects that reference counting frees soon. With Python's default threshold,
# the collector would read them first.
gc.set_threshold(50_000)


def pytest_configure(config):
    config.pluginmanager.register(deadlines)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    prerequisites.check_markers(item)


def pytest_terminal_summary(terminalreporter, config):
    if not hasattr(config, "workerinput"):  # the workers of xdist pass their reports on
        prerequisites.note_skips(terminalreporter.stats.get("skipped", ()))


def pytest_collection_finish():
    """Excludes modules and collected tests from garbage collection, because they stay until the end."""
    gc.collect()
    gc.freeze()


class FakeMachine:
    """The measurements that a node's claims read. Tests change `gpus`, `free_mb` and `gone`."""

    def __init__(self, gpus=0, labels=()):
        if type(gpus) is int:
            gpus = expand_gpu_groups([DeviceGroup(kind="gpu", vram_mb=24576)] * gpus)
        self.gpus = gpus
        self._labels = dict(labels)
        self.free_mb, self.gone = None, set()

    @property
    def record(self):
        return NodeCapabilities(self._labels, [device.group for device in self.gpus])

    def available_memory_mb(self):
        return self.free_mb

    def gpu_is_gone(self, identity):
        return identity in self.gone

    async def measure_gpus(self):
        pass


@pytest.fixture(scope="session")
def machine_with():
    """Returns a fake machine with a number or a list of GPUs, and with labels."""
    return FakeMachine

"""Settings for all tests: Hypothesis profiles, timeouts, garbage collection, and the handling of Ctrl-C.

Hypothesis examples have no deadline, because test machines are shared. Every run uses the same examples, so that the
result depends only on the commit. `deploy/test --all` uses more examples. To search for new failing examples, run
`pytest tests/property --hypothesis-profile explore`, and add each failure to its test as an explicit example.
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

# Restore the default handler of Ctrl-C. A shell that runs the tests in the background makes them ignore SIGINT, and
# their child processes would inherit that setting.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Remove the developer's own shoal settings, such as the socket of a private agent, so that they cannot change the test
# results.
for name in list(os.environ):
    if name.startswith("SHOAL_") and not name.startswith(("SHOAL_FUZZ_", "SHOAL_SOAK_", "SHOAL_TEST_")):
        del os.environ[name]

# Use /tmp if the default temporary folder has a long path. A Unix socket's path is limited to 103 bytes, and the
# default folder of macOS takes half of that.
if len(tempfile.gettempdir()) > len("/var/tmp"):
    os.environ["TMPDIR"] = tempfile.tempdir = "/tmp"

# Run the garbage collector less often than by default. Simulations and property tests create many short-lived objects,
# which the collector would scan just before reference counting frees them.
gc.set_threshold(50_000)


def pytest_configure(config):
    config.pluginmanager.register(deadlines)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    prerequisites.skip_if_prerequisite_missing(item)


def pytest_terminal_summary(terminalreporter, config):
    # Record skipped tests only in the main pytest process, which also receives the reports of all xdist workers.
    if not hasattr(config, "workerinput"):
        prerequisites.record_skip_reasons(terminalreporter.stats.get("skipped", ()))


def pytest_collection_finish():
    """Excludes the imported modules and collected tests from garbage collection, since they live for the whole run."""
    gc.collect()
    gc.freeze()


class FakeMachine:
    """Stands in for a node's hardware detection, in tests of how the node grants claims on its resources.

    `gpus` is a list of GPU objects, or just a number of 24 GiB GPUs. `labels` are the node's labels.

    To simulate a hardware change, a test sets one of these attributes:

    - `gpus` is the list of GPU objects.
    - `free_mb` is the available main memory in MiB.
    - `gone` is the set of ids of the GPUs that have disappeared.
    """

    def __init__(self, gpus=0, labels=()):
        if type(gpus) is int:
            gpus = expand_gpu_groups([DeviceGroup(kind="gpu", vram_mb=24576)] * gpus)
        self.gpus = gpus
        self._labels = dict(labels)
        self.free_mb = None
        self.gone = set()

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
    """Returns the class that fakes a node's hardware. For example, `machine_with(2)` is a machine with two GPUs."""
    return FakeMachine

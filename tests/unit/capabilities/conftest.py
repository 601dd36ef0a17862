"""Fixtures that run hardware detection on a simulated machine. `tests/vectors/machine.py` has the simulation."""

import importlib.util
from pathlib import Path

import pytest

MACHINE = Path(__file__).parents[2] / "vectors" / "machine.py"


def _load_simulated_machine_class():
    spec = importlib.util.spec_from_file_location("machine", MACHINE)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.FakeMachine


FAKE_MACHINE = _load_simulated_machine_class()


@pytest.fixture(scope="session")
def fake_machine():
    """Returns the class that simulates a machine, given a dict of the machine's files and system call results.

    An instance has a fake file system in `reader`, and fakes of the other system interfaces in `facades`.
    """
    return FAKE_MACHINE


@pytest.fixture(scope="session")
def detected():
    """Returns a function that runs hardware detection on a simulated machine.

    The function takes a dict of the machine's files and system call results, and returns one dict of all detected
    labels and measurements. It runs the probes sequentially, which is faster in tests.
    """
    from shoal.capabilities.probes.access.probe import ProbeRun
    from shoal.capabilities.probes.access.timed_calls import CallOutcome
    from shoal.capabilities.survey import PROBES, merge_outcomes

    def detect_values(description):
        machine = FAKE_MACHINE(description)
        outcomes = {}
        for name, probe_function in PROBES.items():
            findings = ProbeRun(name, machine.reader, machine.facades).run(probe_function)
            outcomes[name] = CallOutcome(findings, None, 0.0)
        detection = merge_outcomes(outcomes)
        return {**detection.vitals, **detection.engines, **detection.record.labels}

    return detect_values

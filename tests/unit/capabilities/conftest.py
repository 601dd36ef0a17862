import importlib.util
from pathlib import Path

import pytest

MACHINE = Path(__file__).parents[2] / "vectors" / "machine.py"


def _pretend():
    spec = importlib.util.spec_from_file_location("machine", MACHINE)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.Pretend


PRETEND = _pretend()


@pytest.fixture(scope="session")
def pretend():
    """Simulates a machine from the `input` of a detection case; has `.reader` and `.facades`."""
    return PRETEND


@pytest.fixture(scope="session")
def detected():
    """Returns all values that are detected on such a machine. Runs the probes in sequence, which is faster in tests."""
    from shoal.capabilities.probes.access.probe import ProbeRun
    from shoal.capabilities.probes.access.timed_calls import CallOutcome
    from shoal.capabilities.survey import PROBES, merge_outcomes

    def facts(given):
        machine = PRETEND(given)
        found = merge_outcomes(
            {
                name: CallOutcome(ProbeRun(name, machine.reader, machine.facades).run(function), None, 0.0)
                for name, function in PROBES.items()
            }
        )
        return {**found.vitals, **found.engines, **found.record.labels}

    return facts

"""A pytest plugin that runs the fastest tests first, so that a mutant is detected as early as possible.

The first run, on the unmutated code, records the duration of each test. Later runs sort the tests by these durations.
"""

import json
from pathlib import Path

# The file of recorded test durations. It is created only in the temporary copy of the repository in which mutants are
# tested.
TIMES = Path(__file__).with_name("times.json")
# Tests are sorted by their duration, rounded down to a multiple of this value. The rounding keeps similarly fast tests
# of one module together, so that they can share module-scoped fixtures.
STEP_SECONDS = 0.25

# The recorded duration of each test in seconds, by pytest node id.
known = json.loads(TIMES.read_text()) if TIMES.exists() else {}


def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: known.get(item.nodeid, 0) // STEP_SECONDS)


def pytest_runtest_logreport(report):
    if report.when == "call":
        known.setdefault(report.nodeid, report.duration)


def pytest_sessionfinish():
    TIMES.write_text(json.dumps(known))

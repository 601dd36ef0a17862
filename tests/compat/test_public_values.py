"""What programs could do with a release's public attrs classes, they can do today (see `public_values.py`).

If a check fails:

- JSON: give the tuple field a converter, because JSON restores a list.
- stored pickle: decorate the class with `picklable` or `fills_new_fields`, so that a new field gets its default.
- subclass with a constructor: `attrs.evolve` calls that constructor, so do not use it on the caller's value.
- array: give the field the converter `array_as_tuple`.
- a new class lacks arguments: add a sample to `value_samples.py`.
"""

import json
import pickle
import subprocess

import public_values
import pytest
from public_values import OK
from releases import RELEASES, marks_of, python

# Beginnings of the names of checks that are known to fail.
KNOWN_FAILURES = tuple(
    f"{name}: {form}subclass with a constructor"
    for name in ("Task/command", "Task/too large")
    for form in ("", "stored pickle of ")
)


@pytest.mark.parametrize("release", [pytest.param(each, marks=marks_of(each)) for each in RELEASES[-2:]])
def test_a_check_fails_only_if_it_failed_in_the_release(release, tmp_path):
    stored = tmp_path / "pickles"
    before = json.loads(subprocess.check_output([*python(release), public_values.__file__, stored]))
    today = public_values.outcomes(pickle.loads(stored.read_bytes()))
    assert set(before) <= set(today)
    # A new check has no earlier outcome, and must pass. So must every check of an array.
    excused = {name for name, outcome in before.items() if outcome != OK and ": array as " not in name}
    broken = {name: outcome for name, outcome in today.items() if outcome != OK and name not in excused}
    unknown = [f"{name}: {error}" for name, error in broken.items() if not name.startswith(KNOWN_FAILURES)]
    assert not unknown, "\n".join(unknown)

"""What programs could do with a release's public attrs classes, they can do today (see `public_values.py`).

If a check fails:

- JSON: give the tuple field a converter, because JSON restores a list.
- stored pickle: decorate the class with `picklable`, so that a new field gets its default.
- subclass with a constructor: `attrs.evolve` calls that constructor, so do not use it on the caller's value.
- array: ask a collection for its length, and not for its truth.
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
KNOWN_FAILURES = (
    "AntiAffinity: array as apart_from",
    "Spread: array as placed",
    *(f"{name}: array as {field}" for name in ("Options", "Options/filled") for field in ("avoid", "same")),
    *(f"{name}: JSON: is equal" for name in ("Task", "Task/command", "Task/too large")),
    *(f"{name}: subclass with a constructor" for name in ("Task/command", "Task/too large")),
    *(f"{name}: stored pickle of subclass" for name in ("Task", "Task/command", "Task/too large")),
    *(f"{name}: stored pickle of subclass with a field" for name in ("NodeRecord", "Options", "Options/filled")),
)


@pytest.mark.parametrize("release", [pytest.param(each, marks=marks_of(each)) for each in RELEASES[-2:]])
def test_a_check_fails_only_if_it_failed_in_the_release(release, tmp_path):
    stored = tmp_path / "pickles"
    before = json.loads(subprocess.check_output([*python(release), public_values.__file__, stored]))
    today = public_values.outcomes(pickle.loads(stored.read_bytes()))
    assert set(before) <= set(today)
    # A check of a new class or field has no earlier outcome, and must pass.
    broken = {name: error for name, error in today.items() if error != OK and before.get(name, OK) == OK}
    unknown = [f"{name}: {error}" for name, error in broken.items() if not name.startswith(KNOWN_FAILURES)]
    assert not unknown, "\n".join(unknown)

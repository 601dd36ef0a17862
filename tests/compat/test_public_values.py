"""What programs could do with a release's public attrs classes, they can do today (see `public_values.py`).

If a check fails:

- JSON: give the tuple field a converter, because JSON restores a list.
- stored pickle: decorate the class with `picklable` or `fills_new_fields`, so that a new field gets its default.
- subclass with a constructor: `attrs.evolve` calls that constructor, so do not use it on the caller's value
  (for a task, there is `copy_task`).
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


@pytest.mark.parametrize("release", [pytest.param(each, marks=marks_of(each)) for each in RELEASES[-2:]])
def test_operations_on_public_value_classes_that_worked_in_a_release_still_work(release, tmp_path):
    stored = tmp_path / "pickles"
    before = json.loads(subprocess.check_output([*python(release), public_values.__file__, stored]))
    today = public_values.outcomes(pickle.loads(stored.read_bytes()))
    assert set(before) <= set(today)
    # A new check has no earlier outcome, and must pass. So must every check of an array.
    excused = {name for name, outcome in before.items() if outcome != OK and ": array as " not in name}
    broken = [f"{name}: {outcome}" for name, outcome in today.items() if outcome != OK and name not in excused]
    assert not broken, "\n".join(broken)

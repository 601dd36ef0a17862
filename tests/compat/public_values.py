"""Treats a sample of each public attrs class as programs do, and reports what fails. This file runs under each release.

python public_values.py FILE    # stores the samples' pickles in FILE, and prints the outcomes as JSON
"""

import enum
import json
import pickle
import sys
from functools import partial
from pathlib import Path

import attrs
from value_samples import CALLS, arguments_with, public_classes, samples

OK = "ok"


class Array:
    """A collection that cannot be used as a condition, like a numpy array or a pandas column."""

    def __init__(self, items):
        self._items = items

    def __iter__(self):
        return iter(self._items)

    def __len__(self):
        return len(self._items)

    def __getitem__(self, position):
        return self._items[position]

    def __contains__(self, item):
        return item in self._items

    def __bool__(self):
        raise ValueError("the truth value of an array is ambiguous")


def _declare(kind):
    """Adds two subclasses to this module, where pickle finds them: one has a further field, one has a constructor."""

    def __init__(self, arguments):  # noqa: N807
        kind.__init__(self, **arguments)

    namespace = {"__module__": "public_values"}
    with_field = type(
        f"{kind.__name__}WithField", (kind,), namespace | {"team": attrs.field(default="x", kw_only=True)}
    )
    decorate = attrs.define if kind.__name__ == "Situation" else attrs.frozen
    for subclass in (
        decorate(with_field),
        type(f"{kind.__name__}WithConstructor", (kind,), namespace | {"__init__": __init__}),
    ):
        globals()[subclass.__name__] = subclass


for _kind in public_classes().values():
    _declare(_kind)


def _forms(kind, arguments):
    """Returns functions that build the sample as the class itself and as each subclass."""
    return {
        "plain": partial(kind, **arguments),
        "subclass with a field": partial(globals()[f"{kind.__name__}WithField"], **arguments),
        "subclass with a constructor": partial(globals()[f"{kind.__name__}WithConstructor"], arguments),
    }


def _through_json(value):
    plain = json.loads(json.dumps(attrs.asdict(value, filter=lambda field, _: field.init)))
    return type(value)(**plain)


def _through_pickle(build):
    return pickle.loads(pickle.dumps(build()))


def _comparable(value):
    """Returns the contents of a value for `==`. An object that compares by identity is replaced by its class."""
    if attrs.has(type(value)):
        return {
            field.name: _comparable(getattr(value, field.name)) for field in attrs.fields(type(value)) if field.init
        }
    if type(value).__eq__ is object.__eq__ and not isinstance(value, enum.Enum):
        return type(value)
    if type(value) is tuple:
        return tuple(map(_comparable, value))
    return value


def _check_equal(build, original):
    value = build()
    attrs.asdict(value, recurse=False)  # fails if a field is unset
    restored = _comparable(value)
    for name, wanted in _comparable(original).items():
        if restored[name] != wanted:
            raise ValueError(f"{name} is {restored[name]!r}, not {wanted!r}")


def _check_call(call, build, original):
    answer, wanted = call(**arguments_with(build())), call(**arguments_with(original))
    if answer != wanted:
        raise ValueError(f"the answer is {answer}, not {wanted}")


def _checks_of(name, build, original):
    """Yields the name and the function of each check that `build` returns a value as good as the original."""
    yield f"{name}: is equal", partial(_check_equal, build, original)
    yield from _calls_with(name, build, original)


def _calls_with(name, build, original):
    if arguments_with(original) is not None:
        for call_name, call in CALLS.items():
            yield f"{name}: {call_name}", partial(_check_call, call, build, original)


def _checks(pickles):
    """Yields the name and the function of each check. `pickles`: the result of `_pickles` under some release."""
    for name, kind, arguments in samples():
        original = kind(**arguments)
        yield from _checks_of(f"{name}: JSON", partial(_through_json, original), original)
        for form, build in _forms(kind, arguments).items():
            yield from _checks_of(f"{name}: {form}", build, original)
            yield f"{name}: pickle of {form}", partial(_check_equal, partial(_through_pickle, build), original)
            if (name, form) in pickles:
                aliases, stored = pickles[name, form]
                as_stored = kind(**{alias: arguments[alias] for alias in aliases})
                yield from _checks_of(f"{name}: stored pickle of {form}", partial(pickle.loads, stored), as_stored)
        for field in attrs.fields(kind):
            if field.init and str(field.type).startswith("tuple["):
                build = partial(kind, **{**arguments, field.alias: Array(getattr(original, field.name))})
                yield f"{name}: array as {field.alias}: is built", build
                yield from _calls_with(f"{name}: array as {field.alias}", build, original)


def outcomes(pickles):
    """Returns `OK` or the error, by the name of each check."""
    found = {}
    for name, check in _checks(pickles):
        try:
            check()
            found[name] = OK
        except Exception as error:  # noqa: BLE001 - the error is the outcome
            found[name] = f"{type(error).__name__}: {error}"
    return found


def _pickles():
    """Returns the names of the arguments and the pickle, by the name and the form of each sample."""
    found = {}
    for name, kind, arguments in samples():
        for form, build in _forms(kind, arguments).items():
            try:
                found[name, form] = list(arguments), pickle.dumps(build())
            except (TypeError, AttributeError, pickle.PicklingError):
                continue  # `outcomes` reports the error
    return found


def main(path):
    pickles = _pickles()
    Path(path).write_bytes(pickle.dumps(pickles))
    print(json.dumps(outcomes(pickles)))


if __name__ == "__main__":
    import public_values  # pickle must find the subclasses under this name

    public_values.main(sys.argv[1])

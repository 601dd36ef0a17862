"""Finds the names that leave the process, and compares them with those in `pinned_names.txt`.

A line of that file is a pin: `SORT KEY: NAME NAME ...`. The key is what another process sees, such as the kind of a
message. A stored map has no such key, so it is recognised by its fields, and its class may be renamed or moved.

python tests/compat/pinned_names.py                           # pins what has been added
python tests/compat/pinned_names.py shoal.agent.module:Class  # also pins the fields of this class

Add the other sorts by writing their line. Delete a name when neither stored data nor the last release needs it.
"""

import enum
import functools
import importlib
import inspect
import re
import sys
from pathlib import Path
from typing import NamedTuple

import attrs

TREE = Path(__file__).parents[2]
RECORD = Path(__file__).with_suffix(".txt")
# For each sort of pin, what breaks if one of its names vanishes.
REASONS = {
    "message": "Processes of different releases exchange this message, and silently ignore unknown kinds and fields.",
    "value": "This value is stored and sent as a map. A reader of another release silently ignores unknown fields.",
    "keys": "These fields become the keys of a map in a file, an answer or a message, which other releases read.",
    "pickle": "Ray and Dask send pickles with this path between processes, which may run different releases.",
    "repr": "The id of an entry in a wait queue is a hash of a repr with these names, and must survive an upgrade.",
    "entry": "Installed units, ssh commands and running processes of older releases start this by its name.",
}


class Pin(NamedTuple):
    sort: str
    key: str
    names: frozenset[str] = frozenset()
    # The class that had these fields when they were recorded. It only helps the reader.
    remark: str = ""

    @classmethod
    def parse(cls, line):
        text, _, remark = line.partition("  # ")
        head, _, names = text.partition(": ")
        sort, _, key = head.partition(" ")
        return cls(sort, key, frozenset(names.split()), remark)

    def __str__(self):
        line = f"{self.sort} {self.key}".strip()
        if self.names:
            line += ": " + " ".join(sorted(self.names))
        return f"{line}  # {self.remark}" if self.remark else line

    def covers(self, other):
        return (self.sort, self.key) == (other.sort, other.key) and self.names >= other.names


def recorded_pins():
    return [Pin.parse(line) for line in RECORD.read_text().splitlines()]


def losses(recorded, current):
    """Returns a text for each recorded pin that the current pins do not cover."""
    return [
        _describe_loss(pin, recorded, current)
        for pin in recorded
        if sum(other.covers(pin) for other in current) < _covers_needed(pin, recorded)
    ]


def _covers_needed(pin, recorded):
    """Without a key, a second class with the same fields could hide a rename. So all such classes must remain."""
    return 1 if pin.key else sum(other.covers(pin) for other in recorded)


def _describe_loss(pin, recorded, current):
    alike = [other for other in current if (other.sort, other.key) == (pin.sort, pin.key)]
    changed = [other for other in alike if not other.covers(pin) and other not in recorded] or alike
    nearest = min(changed, key=lambda other: len(other.names ^ pin.names), default=None)
    if nearest is None or nearest.covers(pin):
        what = "is gone"
    else:
        what = "has lost " + ", ".join(sorted(pin.names - nearest.names))
    return f"{pin.sort} {pin.key or pin.remark} {what}. {REASONS[pin.sort]}"


def current_pins(recorded):
    """Returns the pins of today's code. Those that cannot be discovered are looked up by the recorded keys."""
    pins = [*_job_pins()]
    pins += [_keys_pin(kind) for kind in _classes() if attrs.has(kind) or hasattr(kind, "_fields")]
    for sort, key in {(pin.sort, pin.key) for pin in recorded}:
        if (names := _look_up(sort, key)) is not None:
            pins.append(Pin(sort, key, frozenset(names)))
    return pins


def _look_up(sort, key):
    """Returns today's names under this key, or None if the key is gone or is not of a sort that is looked up."""
    match sort:
        case "repr":
            kinds = [kind for kind in _classes() if kind.__qualname__ == key and issubclass(kind, enum.Enum)]
            return {f"{member.name}={member.value}" for kind in kinds for member in kind}
        case "entry" | "pickle":
            return () if key in _sources() or _is_defined(key) else None
    return None


def _is_defined(path):
    """Returns True if the source defines `MODULE:NAME`. It is not imported, because it may need Ray or Dask."""
    module, _, name = path.partition(":")
    if not name or module not in _sources():
        return False
    return bool(re.search(rf"\b(def|class|import) {name.rpartition('.')[2]}\b", _sources()[module].read_text()))


@functools.cache
def _sources():
    """Returns the file of each module, by the module's name."""
    return {
        ".".join(("shoal", *path.relative_to(TREE).with_suffix("").parts)).removesuffix(".__init__"): path
        for package in ("agent", "capabilities", "gossip", "placement")
        for path in sorted((TREE / package).rglob("*.py"))
    }


@functools.cache
def _classes():
    """Returns the classes of all modules, except for the integrations, which need other libraries."""
    names = [name for name in _sources() if not re.search(r"\.(__main__|integrations|top_level)\b", name)]
    values = [value for name in names for value in list(vars(importlib.import_module(name)).values())]
    return list(dict.fromkeys(value for value in values if _is_own_class(value)))


def _is_own_class(value):
    return inspect.isclass(value) and value.__module__.startswith("shoal.")


def _resolve(path):
    module, _, name = path.partition(":")
    return getattr(importlib.import_module(module), name)


def _fields_of(kind):
    if attrs.has(kind):
        return frozenset(attrs.fields_dict(kind))
    annotations = [inspect.get_annotations(base) for base in kind.__mro__ if _is_own_class(base)]
    return frozenset(name for own in annotations for name, hint in own.items() if "ClassVar" not in str(hint))


def _keys_pin(kind):
    return Pin("keys", "", _fields_of(kind), kind.__name__)


def _job_pins():
    """Yields the messages of jobs, which have a `kind`, and the values with the same root class."""
    submissions = _resolve("shoal.agent.jobs.queue.client_messages:SUBMIT_REQUEST_BY_RELEASE").values()
    messages = {message: message._kind for message in submissions}
    for module, path in _sources().items():
        for name, kind in re.findall(r'^class (\w+)\([^)]*\bkind="([^"]+)"', path.read_text(), re.MULTILINE):
            messages[_resolve(f"{module}:{name}")] = kind
    yield from (Pin("message", kind, _fields_of(message)) for message, kind in messages.items())

    roots = tuple({message.__mro__[-2] for message in messages})
    for value in _classes():
        is_message_or_base = any(value in message.__mro__ for message in messages)
        if issubclass(value, roots) and not is_message_or_base and _fields_of(value):
            yield Pin("value", "", _fields_of(value), value.__name__)


def record(*paths):
    """Rewrites the record from today's code, with the fields of the given classes added. Refuses to lose a name."""
    recorded = recorded_pins()
    recorded += {_keys_pin(_resolve(path)) for path in paths} - set(recorded)
    current = current_pins(recorded)
    if lost := losses(recorded, current):
        sys.exit("\n".join(lost))
    # The fields of most classes never leave the process.
    kept = [pin for pin in current if pin.sort != "keys" or any(map(pin.covers, recorded))]
    RECORD.write_text("".join(sorted(f"{pin}\n" for pin in kept)))


if __name__ == "__main__":
    record(*sys.argv[1:])

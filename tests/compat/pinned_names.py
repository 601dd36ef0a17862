"""Finds the names that leave the process, and compares them with those in `pinned_names.txt`.

A line of that file is a pin: `SORT KEY: NAME NAME ...`. The key is what another process sees, such as the kind of a
message. A stored map has no such key, so it is recognised by its fields, and its class may be renamed or moved.

python tests/compat/pinned_names.py                                   # pins what has been added
python tests/compat/pinned_names.py keys shoal.agent.module:Class     # also pins the fields of this class
python tests/compat/pinned_names.py pickle shoal.agent.module:name    # ... a private class or function in pickles

Add the sorts `entry`, `module`, `repr` and `string` by writing their line. To give up a pin, delete its line.
"""

import enum
import functools
import importlib
import inspect
import re
import sys
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import attrs
import surface

TREE = Path(__file__).parents[2]
sys.path.insert(0, str(TREE / "tests" / "docs"))

from log_table import EventReader  # noqa: E402 - needs the search path

RECORD = Path(__file__).with_suffix(".txt")
# For each sort of pin, what breaks if one of its names vanishes.
REASONS = {
    "message": "Processes of different releases exchange this message, and silently ignore unknown kinds and fields.",
    "value": "This value is stored and sent as a map. A reader of another release silently ignores unknown fields.",
    "keys": "These fields become the keys of a map in a file, an answer or a message, which other releases read.",
    "pickle": "Pickles hold this path and these names. Programs store them, and send them to other releases.",
    "repr": "The id of an entry in a wait queue is a hash of a repr with these names, and must survive an upgrade.",
    "entry": "Installed units, ssh commands and running processes of older releases start this by its name.",
    "module": "Programs, or the tests of a release, name this module or this member of a module.",
    "string": "Other processes, or the pickles of other releases, hold this text.",
    "logger": "Programs configure this logger by its name, and expect these events from it.",
    "event": "Operators filter their logs by this event and its fields.",
}
# No pickle has the attributes of these classes, so only their paths are pinned.
_WITHOUT_PICKLED_ATTRIBUTES = re.compile(
    # They hold connections, threads, locks or ciphers, which cannot be pickled.
    r":(Client|Replica|AsyncReplica|EmbeddedAgent|ThreadedAgent|AgentThread|Proxy|Supervisor|AsyncSupervisor|Seal)$"
    r"|gossip\.engine\.node:Node$"
    # It is pickled as a call with positional arguments.
    r"|:FormTerm$"
)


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
    pins = [*_job_pins(), *_log_pins()]
    pins += [_keys_pin(kind) for kind in _classes() if attrs.has(kind) or hasattr(kind, "_fields")]
    for sort, key in {(pin.sort, pin.key) for pin in recorded} | {("pickle", path) for path in _public_class_paths()}:
        if (names := _look_up(sort, key)) is not None:
            pins.append(Pin(sort, key, frozenset(names)))
    return pins


def _look_up(sort, key):
    """Returns today's names under this key, or None if the key is gone or is not of a sort that is looked up."""
    match sort:
        case "pickle":
            value = _resolve(key)
            # An alias would not do: new pickles would hold the new path, which older releases cannot load.
            return _pickled_names(value) if value is not None and _path_of(value) == key else None
        case "repr":
            return next((_pickled_names(kind) for kind in _classes() if kind.__qualname__ == key), None)
        case "entry" | "module":
            return () if key in _sources() or _resolve(key) is not None else None
        case "string":
            return () if any(f'"{key}"' in path.read_text() for path in _sources().values()) else None
    return None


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


def _path_of(value):
    return f"{value.__module__}:{value.__qualname__}"


def _resolve(path):
    module, _, name = path.partition(":")
    if module not in _sources():
        return None
    return functools.reduce(lambda owner, part: getattr(owner, part, None), name.split("."), surface.load(module))


def _public_class_paths():
    modules = [surface.load(f"shoal.{name}") for name in surface.MODULES + surface.LATER_MODULES + surface.INTEGRATIONS]
    values = [getattr(module, name) for module in modules for name in module.__all__]
    values += [value for name, value in vars(surface.errors).items() if not name.startswith("_")]
    return {_path_of(value) for value in values if _is_own_class(value)}


def _fields_of(kind):
    if attrs.has(kind):
        return frozenset(attrs.fields_dict(kind))
    annotations = [inspect.get_annotations(base) for base in kind.__mro__ if _is_own_class(base)]
    return frozenset(name for own in annotations for name, hint in own.items() if "ClassVar" not in str(hint))


def _keys_pin(kind):
    return Pin("keys", "", _fields_of(kind), kind.__name__)


def _pickled_names(value):
    """Returns the names that a pickle needs beside the path of this class or function."""
    if not inspect.isclass(value):
        parameters = inspect.signature(value).parameters.values()
        return {parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY}
    if issubclass(value, enum.Enum):
        return {f"{member.name}={member.value}".replace(" ", "_") for member in value}
    if hasattr(value, "_fields") and issubclass(value, tuple):  # pickled by position
        return {f"{position}={name}" for position, name in enumerate(value._fields)}
    if _WITHOUT_PICKLED_ATTRIBUTES.search(_path_of(value)):
        return set()
    if attrs.has(value):
        return _fields_of(value)
    bases = [base for base in value.__mro__ if _is_own_class(base)]
    slots = {slot for base in bases for slot in vars(base).get("__slots__", ()) if not slot.startswith("__")}
    constructed = [base for base in bases if "__init__" in vars(base)]
    assigned = {name for base in constructed for name in surface.attributes_of(base) if not hasattr(value, name)}
    return _fields_of(value) | slots | assigned


def _job_pins():
    """Yields the messages of jobs, whose class statements name a `kind`, and the values with the same root class."""
    messages = {}
    for module, path in _sources().items():
        for name, kind in re.findall(r'^class (\w+)\([^)]*\bkind="([^"]+)"', path.read_text(), re.MULTILINE):
            messages[_resolve(f"{module}:{name}")] = kind
    yield from (Pin("message", kind, _fields_of(message)) for message, kind in messages.items())

    roots = tuple({message.__mro__[-2] for message in messages})
    for value in _classes():
        is_message_or_base = any(value in message.__mro__ for message in messages)
        if issubclass(value, roots) and not is_message_or_base and _fields_of(value):
            yield Pin("value", "", _fields_of(value), value.__name__)


def _log_pins():
    """Returns a pin for each logger with its events, and for each set of fields with which an event is logged."""
    events_by_logger = defaultdict(set)
    calls = set()
    for path in _sources().values():
        events = list(EventReader(path).events()) if path.relative_to(TREE).parts[0] in ("agent", "gossip") else []
        calls.update(Pin("event", event, frozenset(fields)) for event, _, fields in events)
        for logger in re.findall(r'\b(?:Log|getLogger)\(\s*"([\w.]*shoal[\w.]*)"', path.read_text()):
            events_by_logger[logger].update(event for event, _, _ in events)
    return [*calls, *(Pin("logger", logger, frozenset(events)) for logger, events in events_by_logger.items())]


def record(sort=None, *paths):
    """Rewrites the record from today's code, with the given classes or functions added. Refuses to lose a name."""
    recorded = recorded_pins()
    if sort == "keys":
        recorded += {_keys_pin(_resolve(path)) for path in paths} - set(recorded)
    else:
        recorded += [Pin(sort, path) for path in paths]
    current = current_pins(recorded)
    if lost := losses(recorded, current):
        sys.exit("\n".join(lost))
    # The fields of most classes never leave the process.
    kept = [pin for pin in current if pin.sort != "keys" or any(map(pin.covers, recorded))]
    RECORD.write_text("".join(sorted(f"{pin}\n" for pin in kept)))


if __name__ == "__main__":
    record(*sys.argv[1:])

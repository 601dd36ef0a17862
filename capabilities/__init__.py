"""shoal.capabilities: what a machine has, and whether it satisfies a requirement.

`detect` and the probes are imported at first use, so the rest needs neither psutil nor pynvml. So is the parser.
"""

from importlib import import_module

from .record.record import NodeCapabilities
from .requirement.failing import FailingTerm
from .requirement.faults import FailKind
from .requirement.patterns import Glob
from .requirement.requirement import PlacementRequirement
from .requirement.terms import (
    AnyOf,
    Constraint,
    Devices,
    Equals,
    HasLabel,
    IsFalse,
    IsTrue,
    LacksLabel,
    MaxInt,
    MinInt,
    Not,
    NotEquals,
    NotOneOf,
    OneOf,
)
from .requirement.versions import AboveVersion, BelowVersion, MaxVersion, MinVersion
from .values.devices import DeviceGroup, group_devices
from .values.errors import (
    CapabilityError,
    ContradictionError,
    RecordError,
    RequirementError,
    RequirementSyntaxError,
    ValueRefused,
)
from .values.values import CapValue

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .language.parser import parse_requirement
    from .requirement.review import RequirementWarning, review
    from .survey import Detection, detect

__all__ = [
    "AboveVersion",
    "AnyOf",
    "BelowVersion",
    "CapValue",
    "CapabilityError",
    "Constraint",
    "ContradictionError",
    "Detection",
    "DeviceGroup",
    "Devices",
    "Equals",
    "FailKind",
    "FailingTerm",
    "Glob",
    "HasLabel",
    "IsFalse",
    "IsTrue",
    "LacksLabel",
    "MaxInt",
    "MaxVersion",
    "MinInt",
    "MinVersion",
    "NodeCapabilities",
    "Not",
    "NotEquals",
    "NotOneOf",
    "OneOf",
    "PlacementRequirement",
    "RecordError",
    "RequirementError",
    "RequirementSyntaxError",
    "RequirementWarning",
    "ValueRefused",
    "detect",
    "group_devices",
    "parse_requirement",
    "review",
]

_AT_FIRST_USE = {
    "Detection": ".survey",
    "detect": ".survey",
    "parse_requirement": ".language.parser",
    "RequirementWarning": ".requirement.review",
    "review": ".requirement.review",
}


def __getattr__(name: str) -> object:
    if name in _AT_FIRST_USE:
        return getattr(import_module(_AT_FIRST_USE[name], __name__), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    """Lists only the public names, not the modules of the package (PEP 562)."""
    return sorted(__all__)

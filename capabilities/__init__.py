"""shoal.capabilities: detects what a machine has, and checks it against requirements.

Each public name is imported at its first use. A program that only checks requirements thus never loads psutil or
pynvml, and the CLI can import one module without loading the whole package.
"""

from .support.lazy_names import make_lazy_getattr

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .language.parser import parse_requirement
    from .record.record import NodeCapabilities
    from .requirement.failing import FailingTerm
    from .requirement.faults import FailKind
    from .requirement.patterns import Glob
    from .requirement.requirement import PlacementRequirement
    from .requirement.review import RequirementWarning, review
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
        PlacementConstraint,
    )
    from .requirement.versions import AboveVersion, BelowVersion, MaxVersion, MinVersion
    from .survey import Detection, detect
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
    "PlacementConstraint",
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

# The modules that define the public names, in dependency order.
_MODULES = (
    "values.errors", "values.values", "values.devices", "record.record", "requirement.faults", "requirement.terms",
    "requirement.patterns", "requirement.versions", "requirement.failing", "requirement.requirement",
    "language.parser", "requirement.review", "survey",
)  # fmt: skip


if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept every misspelled name
    __getattr__ = make_lazy_getattr(globals(), lambda _: (f".{path}" for path in _MODULES))


def __dir__() -> list[str]:
    """Lists only the public names, not the modules of the package (PEP 562)."""
    return sorted(__all__)

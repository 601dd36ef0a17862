"""The table of the reasons for which a rule can exclude a node.

To add a rule:

1. Add a member to `ReasonKind`.
2. Write the rule in the module of its subject, as `_no_jobs_reasons` in `admission.py` is written, and add it to the
   `RULES` of that module. `find`, `place`, reservations and explanations then obey it.

In `tests/property/placement/test_shortcuts.py`, let the generators vary each field that the rule reads. The manual
takes its sentence about the reason from `tests/docs/placement_tables.py`.
"""

import enum


class ReasonKind(enum.StrEnum):
    """Reasons to exclude a node, in the order in which they are returned."""

    APPLE_FM_NOT_LOCAL = "apple_fm_not_local"
    APPLE_FM_NOT_READY = "apple_fm_not_ready"
    STATUS = "status"
    UNREACHABLE = "unreachable"
    CORDONED = "cordoned"
    DRAINING = "draining"
    WEIGHT_ZERO = "weight_zero"
    SUSPECT = "suspect"
    CONSTRAINT = "constraint"
    ONLY_FOR = "only_for"
    AVOIDED = "avoided"
    ANTI_AFFINITY = "anti_affinity"
    LABEL_NEEDED = "label_needed"
    PRESSURE_PSI_FULL = "pressure_psi_full"
    PRESSURE_LINUX_STALL = "pressure_linux_stall"
    PRESSURE_DARWIN_HIGH = "pressure_darwin_high"
    PRESSURE_OTHER = "pressure_other"
    BATTERY_LOW = "battery_low"
    THERMAL = "thermal"
    FAILURE_MEMORY = "failure_memory"
    MEMORY_REQUEST = "memory_request"
    MIN_FREE_RAM = "min_free_ram"
    EMPIRICAL_PEAK_RAM = "empirical_peak_ram"
    MISSING_TOOLS = "missing_tools"
    CPUS = "cpus"
    GPUS = "gpus"
    COUNTER = "counter"
    AGENT_VERSION = "agent_version"
    MAX_TIME = "max_time"
    NO_JOBS = "no_jobs"
    MODEL = "model"
    MODEL_UNKNOWN = "model_unknown"
    CLAIM_LIMIT = "claim_limit"

"""The features that came with a release, so that a node of an earlier one is left out, or refused with the reason.

A request names what it needs, and placement compares that with the version in each node's record. Clients ask the same
of their own agent and queue. They import this module, so it does not import attrs.
"""

import functools
import re

# Name -> the first release that has it, and what a user calls it.
FEATURES = {
    "jobs": ("0.2.0", "running jobs"),
    "distributed": ("0.3.0", "--distributed"),
    "submit": ("0.3.0", "shoal submit"),
    "check": ("0.4.0", "checking a request"),
    "extend": ("0.4.0", "shoal extend"),
    "features": ("0.4.0", "leaving out older nodes"),
    "max_time": ("0.4.0", "max_time"),
    "publish": ("0.4.0", "--publish"),
    "signal": ("0.4.0", "--signal"),
    "replacement": ("0.5.0", "keeping a worker's room for its replacement"),
    "serving": ("0.5.0", "--port, --health-time, --drain-time, labels or an update"),
    "graceful": ("0.8.0", "a grace period for the holder of a claim"),
    "succession": ("0.8.0", "stopping a replaced actor first"),
    "idle": ("0.8.0", "--idle"),
    "patience": ("0.9.0", "sparing a silent actor within its health_time"),
    "stop_first": ("0.9.0", "--stop-first"),
    "worker_rules": ("0.15.0", "placement rules for workers"),
    "numbers": ("0.15.0", "number(...) in a requirement"),
    "forms": ("0.16.0", "measures and version series in a requirement"),
}
_RELEASE = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})")


def lacks_feature(version: str, feature: str) -> bool:
    """Returns True if this version is known to be older than the feature."""
    return is_older(version, FEATURES[feature][0])


@functools.lru_cache(256)
def is_older(version: str, other: str) -> bool:
    """Returns False also if the version is not known."""
    return () < _release_numbers(version) < _release_numbers(other)


def first_release_with(features: list[str]) -> str:
    """Returns the first release that has all of these."""
    return max((FEATURES[name][0] for name in features), key=_release_numbers)


def upgrade_message(version: str, feature: str, who: str = "its agent") -> str:
    """Returns why this version cannot serve the feature; empty if it can."""
    if not lacks_feature(version, feature):
        return ""
    since, words = FEATURES[feature]
    release = ".".join(map(str, _release_numbers(version)))
    return f"{who} has the older release {release}; upgrade it to {since} for {words}"


def _release_numbers(version: str) -> tuple[int, ...]:
    found = _RELEASE.match(version)
    return tuple(map(int, found.groups())) if found else ()

"""Holds the labels that users set at run time, and remembers which user set each label.

These labels override detected and configured labels (see `layers.py`). They are stored in the state directory, so they
survive a restart. `NodeRecordManager` loads, changes and saves them.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from typing import cast

import attrs

from ....capabilities.record.record import MAX_RECORD_BYTES, NodeCapabilities
from ....capabilities.values.checks import Check, check_str_keyed_map
from ....capabilities.values.errors import CapabilityError, RecordError
from ....capabilities.values.values import CapValue, check_key, check_value
from ...errors import BadArgument, Refused
from ...log import Log
from ..sections import UNKNOWN_USER
from ..state.directory import StateDirectory, load_and_decode_state

log: Log = Log("shoal.detect")

# Maximum total size in bytes of the labels that users set at run time. All labels and devices of a node must fit into
# one gossip message, and this limit keeps users from taking more than half of it. Detected and configured labels need
# much less than the other half.
MAX_DYNAMIC_LABEL_BYTES = 8 * 1024
_LABELS_FILE = "labels"
# A special key in the stored labels file. Its value maps each label to the uid that set it. The key is not a valid
# label name, so older agents skip the entry with a warning.
_USERS_KEY = ":users"


def encoded_size_of_labels(labels: Mapping[str, CapValue]) -> int:
    """Returns the encoded size of the labels in bytes, or `MAX_RECORD_BYTES + 1` if they exceed that limit."""
    try:
        return len(NodeCapabilities(labels).to_wire())
    except RecordError:
        return MAX_RECORD_BYTES + 1


def is_admin_uid(uid: int) -> bool:
    """Returns True for root, for the agent's own user, and for a program that embeds the agent (`UNKNOWN_USER`)."""
    return uid in {UNKNOWN_USER, 0, os.getuid()}


@attrs.frozen
class DynamicLabels:
    """The labels that users have set at run time. `users` maps a label's key to the uid that set it, if known."""

    values: Mapping[str, CapValue] = attrs.field(factory=dict[str, CapValue])
    users: Mapping[str, int] = attrs.field(factory=dict[str, int])

    @classmethod
    def load(cls, state: StateDirectory | None) -> DynamicLabels:
        """Reads the run-time labels from the state directory. Drops invalid labels with a warning."""
        entries = dict(load_and_decode_state(state, _LABELS_FILE, Check(check_str_keyed_map)) or {})
        users_entry: object = entries.pop(_USERS_KEY, None)
        stored_uids = cast("dict[str, object]", users_entry) if isinstance(users_entry, dict) else {}
        labels: dict[str, CapValue] = {}
        for key, value in entries.items():
            try:
                labels[check_key(key, "labels")] = check_value(value, f"labels.{key}")
            except CapabilityError as error:
                log.warning("state.label_dropped", error=str(error))
        valid_uids = {key: uid for key, uid in stored_uids.items() if key in labels and type(uid) is int and uid >= 0}
        return cls(labels, valid_uids)

    def save(self, state: StateDirectory) -> None:
        state.save(_LABELS_FILE, {**self.values, **({_USERS_KEY: self.users} if self.users else {})})

    def with_labels(self, labels: Mapping[str, CapValue], uid: int | None) -> DynamicLabels:
        """Returns a copy with `labels` added, and records that the user `uid` has set them.

        Raises:
            BadArgument: a key or value is invalid.
            Refused: the run-time labels together would grow beyond `MAX_DYNAMIC_LABEL_BYTES`.
        """
        try:
            for key, value in labels.items():
                check_key(key, f"labels.{key}")
                check_value(value, f"labels.{key}")
        except CapabilityError as error:
            raise BadArgument(str(error)) from error

        values = {**self.values, **labels}
        new_size = encoded_size_of_labels(values)
        old_size = encoded_size_of_labels(self.values)
        # If the labels already exceed the limit, still allow a change that does not make them larger.
        if new_size > MAX_DYNAMIC_LABEL_BYTES and new_size > old_size:
            raise Refused(
                f"labels set at run time may use {MAX_DYNAMIC_LABEL_BYTES} bytes of the record;"
                f" only {max(0, MAX_DYNAMIC_LABEL_BYTES - old_size)} bytes are left",
                hint="use fewer or shorter labels, or unset some; shoal labels list shows them",
            )
        users = self.users if uid is None else {**self.users, **dict.fromkeys(labels, uid)}
        return DynamicLabels(values, users)

    def without_forbidden_overrides(
        self, protected_keys: Collection[str], may_override: Callable[[int], bool]
    ) -> DynamicLabels:
        """Returns a copy without the run-time labels that override a protected label without permission, and logs them.

        For example, Alice sets the label `rack`, and later the operator defines `rack` in the configuration. Her label
        is then dropped, unless `may_override` returns True for her uid. `protected_keys` holds the label keys that
        detection or the configuration defines.
        """
        forbidden_keys = [
            key for key in self.values if key in protected_keys and not may_override(self.users.get(key, UNKNOWN_USER))
        ]
        if not forbidden_keys:
            return self
        log.warning(
            "labels.replaced",
            keys=", ".join(forbidden_keys),
            hint="these run-time labels were removed, because detection or the configuration now sets them",
        )
        return self.without_keys(forbidden_keys)

    def without_keys(self, keys: Collection[str]) -> DynamicLabels:
        return DynamicLabels(
            {key: value for key, value in self.values.items() if key not in keys},
            {key: uid for key, uid in self.users.items() if key not in keys},
        )

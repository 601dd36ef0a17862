"""Reads the gossip encryption keys from the configured key file when an agent starts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from ....gossip.values.errors import KeyRefused
from ....gossip.wire.keyring import KeyRing, parse_key
from ...config.key_file import read_key_lines
from ...errors import BadConfiguration

# Import only for type checking, because `shoal config check` uses this module and needs no event loop.
if TYPE_CHECKING:
    from ..state.directory import StateDirectory

KEYS_FILE = "keys"


def load_configured_key_ring(
    path: str, state: StateDirectory | None, environ: Mapping[str, str], *, setting_source: str = ""
) -> KeyRing | None:
    """Reads the gossip encryption keys from the key file at `path`. Returns None if `path` is empty.

    The first key in the file is used for encryption. `setting_source` says where the path was configured, and becomes
    the prefix of error messages.

    Raises:
        BadConfiguration: the file is unusable, or other users can read it. Also raised if `path` is empty although the
            state directory holds keys, so that a mistake in the configuration cannot turn encryption off.
    """
    if not path:
        if state is not None:
            _raise_if_state_directory_has_keys(state)
        return None
    try:
        return _parse_key_ring(read_key_lines(path, environ), path)
    except BadConfiguration as error:
        if not setting_source:
            raise
        # Prefix the error with "SOURCE: gossip.key_file". For a configuration that was built in code, the source is
        # itself "gossip.key_file", so avoid printing that twice.
        prefix = ": ".join(dict.fromkeys((setting_source, "gossip.key_file")))
        prefixed_error = BadConfiguration(f"{prefix}: {error.message}", hint=error.hint)
        prefixed_error.is_temporary = error.is_temporary
        raise prefixed_error from error


def _raise_if_state_directory_has_keys(state: StateDirectory) -> None:
    """Raises BadConfiguration if the state directory holds encryption keys.

    Call this when no key file is configured, so that a missing setting does not silently turn encryption off.
    """
    keys_path = state.file_path(KEYS_FILE)
    try:
        if not state.has_file(KEYS_FILE):
            return
    except OSError as error:
        raise BadConfiguration(f"the stored keys in {keys_path} cannot be read: {error.strerror}").because_of(
            error
        ) from error
    raise BadConfiguration(
        f"{keys_path} holds the keys of this agent, and gossip.key_file is not set",
        hint=f"set gossip.key_file; or remove {keys_path} to gossip without encryption",
    )


def _parse_key_ring(numbered_lines: list[tuple[int, str]], path: str) -> KeyRing:
    """Parses the numbered lines of a key file. Error messages give a line's number, but never its secret text."""
    keys: list[bytes] = []
    for number, line in numbered_lines:
        try:
            keys.append(parse_key(line))
        except KeyRefused as error:
            raise BadConfiguration(f"the key file {path}, line {number}: {error}") from None
    try:
        return KeyRing(tuple(keys))
    except KeyRefused as error:
        raise BadConfiguration(f"the key file {path}: {error}") from None

"""Lazy imports that are safe against a fork in another thread.

Clients import some modules late, so that commands start fast. If another thread forks meanwhile, the child inherits a
half-made module and its lock, and hangs at its first call. So a fork waits until a running import has ended.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from _thread import RLock  # pyright: ignore[reportAttributeAccessIssue, reportUnknownVariableType]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# Limit in seconds for a fork's wait in one hook. It ends a deadlock if the import needs a lock of the forking thread.
_WAIT_SECONDS = 10.0
_importing: Any = RLock()  # pyright: ignore[reportUnknownVariableType]


@functools.cache
def imported(name: str) -> Any:
    """Imports and returns the module with this absolute name. Forks wait during the import."""
    # The hook that was registered last runs first. So a fork waits here before it takes the lock of `logging`.
    _delay_forks()
    with _importing:
        __import__(name)
        return sys.modules[name]


def replicas() -> Any:
    """Imports and returns `embedding.replica`."""
    # Import `logging` first, so that this module's fork hook runs before that of `logging` while other modules create
    # their loggers. A fork during this line makes `logging` print an ignored error. Importing `logging` at the top
    # would slow down every client.
    imported("logging")
    return imported("shoal.agent.embedding.replica")


def _delay_forks() -> None:
    os.register_at_fork(
        before=lambda: _importing.acquire(timeout=_WAIT_SECONDS), after_in_parent=_release, after_in_child=_release
    )


def _release() -> None:
    with contextlib.suppress(RuntimeError):  # the wait had timed out, or this hook was registered during the fork
        _importing.release()


_delay_forks()

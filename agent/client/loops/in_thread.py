"""Runs blocking work for a task, in a thread of its own. The thread pools of the loops belong to the program."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

_Result = TypeVar("_Result")


def in_thread(name: str, work: Callable[[], _Result]) -> Future[_Result]:
    """Starts the work. A task waits for the outcome with `HostLoop.result`."""
    outcome = Future[_Result]()

    def run() -> None:
        try:
            outcome.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the task that waits raises it
            outcome.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return outcome

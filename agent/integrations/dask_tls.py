"""TLS for `ShoalCluster`, in which one broken connection does not break the others.

If a system call fails under TLS, as after a peer has hung up, Python leaves the error in OpenSSL's queue for that
thread. The thread's next read of any other connection then raises it too (python/cpython#148594). Dask serves all
connections in one thread, so a routine disconnect could cut off its clients and workers.
"""

from __future__ import annotations

import contextlib
import ssl
import sys
from collections.abc import Callable
from typing import Any

import cloudpickle  # pyright: ignore[reportMissingTypeStubs]
import distributed


def _call_and_clear_errors[Result](operation: Callable[..., Result], *arguments: Any) -> Result:
    try:
        return operation(*arguments)
    except ssl.SSLError:
        raise
    except OSError:
        # Python has no function that empties the queue, but it does so whenever it rejects a list of ciphers.
        with contextlib.suppress(ssl.SSLError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("no such cipher")
        raise


class _ErrorClearingSocket(ssl.SSLSocket):
    """Wraps the three methods through which Dask's streams, which are Tornado's, use a socket."""

    def do_handshake(self, block: bool = False) -> None:  # noqa: FBT001, FBT002
        _call_and_clear_errors(super().do_handshake, block)

    def recv_into(self, buffer: Any, nbytes: int | None = None, flags: int = 0) -> int:
        return _call_and_clear_errors(super().recv_into, buffer, nbytes, flags)

    def send(self, data: Any, flags: int = 0) -> int:
        return _call_and_clear_errors(super().send, data, flags)


def _with_error_clearing(arguments: dict[str, Any]) -> dict[str, Any]:
    if (context := arguments["ssl_context"]) is not None:
        context.sslsocket_class = _ErrorClearingSocket
    return arguments


class Security(distributed.Security):
    """Dask's settings of TLS, whose sockets leave no error behind."""

    def get_connection_args(self, role: str) -> dict[str, Any]:
        return _with_error_clearing(super().get_connection_args(role))  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]

    def get_listen_args(self, role: str) -> dict[str, Any]:
        return _with_error_clearing(super().get_listen_args(role))  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]


class _WorkerPlugin(distributed.WorkerPlugin):
    def setup(self, worker: distributed.Worker) -> None:  # noqa: ARG002
        ssl.SSLContext.sslsocket_class = _ErrorClearingSocket


class SchedulerPlugin(distributed.SchedulerPlugin):
    """Makes the new sockets of each worker that joins leave no error behind."""

    async def start(self, scheduler: distributed.Scheduler) -> None:
        # The code travels with the plugin, because a worker's environment needs only Dask, and may lack shoal.
        cloudpickle.register_pickle_by_value(sys.modules[__name__])  # pyright: ignore[reportUnknownMemberType]
        await scheduler.register_worker_plugin(None, cloudpickle.dumps(_WorkerPlugin()), __name__, idempotent=True)  # pyright: ignore[reportUnknownMemberType]

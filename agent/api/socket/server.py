"""The server of the local socket: accepts connections, and applies the limits.

Accepting a connection is quick, starting its task is not. So all are accepted first, and then the users take turns:
thousands of connections of one user do not keep an administrator waiting.

A query is answered in the task that read it, without scheduling another one. Each command and stream has its own task,
in the nursery of its connection. For one client, the server holds at most `outbox.HELD_BYTES`, one frame, and its
running calls.
"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

import attrs
import structlog
import trio

from ...client.frames import REPLY_BYTES, encode
from ...errors import Busy, Internal, ShoalError
from ...forks import guard_socket
from ...net.stream import EXHAUSTED_SECONDS, is_exhaustion
from ..caller import Caller
from ..registry import Api
from ..turns import ByUser
from .admission import Admission, AdmittedClient, pidfd_limit
from .connection import ServerConnection

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.api")

# Seconds between two checks whether the path still exists. A check is two calls of stat.
PATH_SECONDS = 15.0
# Connections accepted in one turn of the loop; each takes about 25 us, which delays gossip.
ACCEPTED = 128
# Connections whose task starts in one turn of the loop; each takes about 200 us.
STARTED = 16
# Answers computed in threads at the same time. More would only slow down the event loop, which shares the interpreter.
WORKER_THREADS = 1
# Seconds between two log lines about a lack of descriptors or connections.
LOG_SECONDS = 60.0


class Listening(Protocol):
    """A listening socket for a server (see `listener.Listener`)."""

    @property
    def path(self) -> str: ...
    @property
    def sock(self) -> socket.socket: ...
    @property
    def is_lost(self) -> bool: ...
    @property
    def missing_group(self) -> str: ...
    def find_group(self) -> bool: ...
    def identify(self, sock: socket.socket, group_calls: frozenset[str], /) -> Caller: ...
    def bound_again(self) -> Listening: ...
    def retire(self, successor: Any, /) -> None: ...
    def close(self) -> None: ...


@attrs.frozen
class ServerProtocol:
    """A protocol: `serve` handles one client until it is gone, `refusal` encodes an error.

    `name`: its name in metrics. `serve` gets the limiter for threads that compute long answers.
    """

    name: str
    serve: Callable[[socket.socket, Api, Caller, trio.CapacityLimiter], Awaitable[None]]
    refusal: Callable[[ShoalError], bytes]


async def _serve_frames(sock: socket.socket, api: Api, caller: Caller, thread_limit: trio.CapacityLimiter) -> None:
    await ServerConnection(sock, api, caller, thread_limit).run()


FRAMES = ServerProtocol("socket", _serve_frames, lambda error: encode({"err": error.to_wire()}, REPLY_BYTES))


class Server:
    """Serves one API on a listening socket, and closes it at the end.

    Members of the listener's group may also use `group_calls`. `beside`: another server of this process, to share its
    limits.
    """

    def __init__(
        self,
        api: Api,
        listener: Listening,
        group_calls: Iterable[str] = (),
        *,
        protocol: ServerProtocol = FRAMES,
        beside: Server | None = None,
    ) -> None:
        self._api = api
        self._protocol = protocol
        self._group_calls = frozenset(group_calls)
        self._listener = listener
        self._exhausted_at = float("-inf")
        self._full_at = float("-inf")
        self._is_first = beside is None
        self._waiting = trio.CancelScope()
        self._accepted: ByUser[tuple[socket.socket, Caller, AdmittedClient]] = ByUser()
        self._logged_loss = ""
        self.thread_limit: trio.CapacityLimiter = (
            trio.CapacityLimiter(WORKER_THREADS) if beside is None else beside.thread_limit
        )
        self.admission: Admission = Admission() if beside is None else beside.admission
        api.most_pidfds = pidfd_limit()

    @trio.lowlevel.enable_ki_protection
    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serves until cancelled, then deletes the socket's file."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_path)
                if self._is_first:
                    nursery.start_soon(self._api.turns.run)
                task_status.started()
                while True:
                    with trio.CancelScope() as self._waiting:
                        await self._next_turn()
                    await self._accept_waiting()
                    for accepted in itertools.islice(self._accepted.taken(), STARTED):
                        nursery.start_soon(self._serve, *accepted)
        finally:
            for sock, _caller, _client in self._accepted.taken():
                sock.close()
            self._api.audit.close()
            self._listener.close()

    @trio.lowlevel.enable_ki_protection
    async def _watch_path(self) -> None:
        while True:
            await self.heal()
            await trio.sleep(PATH_SECONDS)

    async def heal(self) -> None:
        """Rebinds a socket whose path was deleted or replaced, or whose address was missing. Retries a missing group.

        Open connections continue. An error is logged once, and the next check tries again.
        """
        lost = self._listener
        if not lost.is_lost:
            self._logged_loss = ""
            if (group := lost.missing_group) and await trio.to_thread.run_sync(lost.find_group):
                log.info("api.group_found", path=lost.path, group=group)
            return
        try:
            found = await trio.to_thread.run_sync(lost.bound_again)
        except ShoalError as error:
            if error.message != self._logged_loss:
                self._logged_loss = error.message
                log.warning("api.socket_lost", path=lost.path, error=error.message)
            return
        self._listener = found
        self._waiting.cancel()
        trio.lowlevel.notify_closing(lost.sock)
        lost.retire(found)
        log.warning(
            "api.socket_bound_again",
            path=found.path,
            hint="the socket file was deleted (see tmpfiles.d(5)), or the address has become available",
        )

    async def _next_turn(self) -> None:
        """Waits for a new connection. Only yields to the event loop if accepted connections still await their tasks."""
        if self._accepted:
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.wait_readable(self._listener.sock)

    async def _accept_waiting(self) -> None:
        for _ in range(ACCEPTED):
            try:
                sock, _address = self._listener.sock.accept()
                guard_socket(sock)
            except BlockingIOError:
                return
            except OSError as error:
                if not is_exhaustion(error):
                    continue  # the client was gone before it was accepted
                self._log_exhausted(error)
                if not self._accepted:
                    await trio.sleep(EXHAUSTED_SECONDS)
                return
            self._admit(sock)

    def _log_exhausted(self, error: OSError) -> None:
        now = trio.current_time()
        if now - self._exhausted_at >= LOG_SECONDS:
            self._exhausted_at = now
            log.warning("api.exhausted", error=error.strerror)

    def _log_full(self, caller: Caller) -> None:
        now = trio.current_time()
        if now - self._full_at >= LOG_SECONDS:
            self._full_at = now
            log.warning("api.full", uid=caller.uid, connections=self.admission.count, limit=self.admission.limit)

    def _admit(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        try:
            caller = self._listener.identify(sock, self._group_calls)
        except OSError:
            sock.close()
            return
        client = self.admission.admit(caller, trio.current_time())
        if client is None:
            self._api.count("connections turned away")
            self._refuse_client(sock, caller)
            return
        self._accepted.put(caller.uid, (sock, caller, client))

    @trio.lowlevel.enable_ki_protection
    async def _serve(self, sock: socket.socket, caller: Caller, client: AdmittedClient) -> None:
        self._api.connections[self._protocol.name] += 1
        try:
            with client.scope:
                await self._protocol.serve(sock, self._api, caller, self.thread_limit)
            if client.is_ended:
                self._api.count("connections ended for an administrator")
        except Exception:
            log.exception("api.connection_failed", uid=caller.uid)
            self._api.count(Internal.kind)
        finally:
            self.admission.leave(client)
            self._api.connections[self._protocol.name] -= 1
            trio.lowlevel.notify_closing(sock)
            sock.close()

    def _refuse_client(self, sock: socket.socket, caller: Caller) -> None:
        self._log_full(caller)
        error = Busy("this user has reached the agent's limit of connections", retry_ms=1000)
        with sock:
            try:
                sock.send(self._protocol.refusal(error))
            except OSError:
                return

"""The process of a queue: its lock, its socket, and the one loop in which all its decisions are made."""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import time
from queue import SimpleQueue

from ...errors import ShoalError, StateInUse, StateUnusable
from .. import events
from ..agent_client import JobClient
from ..detached import logout, places
from ..detached.orders import CopyNews, LogPart, RunnerOpened
from ..events import Events, in_thread
from ..messages import PassSignal
from ..ssh import SshCaller
from ..values import JobMessage, read_message
from .answers import OpenRequest, QueueAnswers
from .calls import FetchLog, QueueAnswer, QueueCall
from .database import StoreUnwritable
from .dispatch import Dispatcher
from .files import LOCK, SOCKET, mark_machine, socket_address
from .links import KEYS_VARIABLE, LinkEnded, RunnerLinks, RunnerSession, keys_since
from .store import JobStore
from .waiters import ClaimsGranted, ClaimsRefused, QueueWaiter

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from .attempt import TaskAttempt

_TICK_SECONDS = 1.0
# Seconds without a job and without a request after which the queue ends.
_IDLE_SECONDS = 60.0
_PRUNE_SECONDS = 86400.0


def serve(agent_socket: str, node_id: str, listening: Callable[[], None]) -> None:
    """Runs the queue until it has had nothing to do for a minute. Raises StateInUse if it runs already."""
    directory = places.node_directory(node_id)
    places.make_private(directory)
    os.umask(0o077)
    os.chdir("/")
    for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_AS, resource.RLIMIT_CPU, resource.RLIMIT_FSIZE):
        with contextlib.suppress(OSError, ValueError):  # the first caller's soft limits are meant for its own jobs
            hard = resource.getrlimit(limit)[1]
            resource.setrlimit(limit, (hard, hard))
    with contextlib.ExitStack() as stack:
        try:
            lock = os.open(os.path.join(directory, LOCK), os.O_RDWR | os.O_CREAT)
            stack.callback(os.close, lock)
            if not places.try_lock(lock):
                raise StateInUse(directory)
            store = stack.enter_context(contextlib.closing(JobStore(directory)))
            listener = stack.enter_context(_listen(directory))
        except OSError as error:
            raise StateUnusable(directory, f"{error.strerror}", error.errno) from None
        mark_machine(directory, agent_socket)
        listening()
        _QueueLoop(directory, agent_socket, store, _first_login(store)).run(listener)


def _first_login(store: JobStore) -> SshCaller:
    """After a reboot, ssh gets the settings that the user last had, but the ssh agent of today."""
    if not (unfinished := store.unfinished()):
        return SshCaller(variables=dict(os.environb), directory=b"/")
    spec = store.batch(unfinished[-1]).spec
    keys = {KEYS_VARIABLE: os.environb[KEYS_VARIABLE]} if keys_since(os.environb) else {}
    return SshCaller(variables={**os.environb, **spec.variables, **keys}, directory=spec.directory)


def _listen(directory: str) -> socket.socket:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(os.path.join(directory, SOCKET))
    with socket_address(directory) as address:
        return socket.create_server(address, family=socket.AF_UNIX, backlog=socket.SOMAXCONN)


class _QueueLoop:
    def __init__(self, directory: str, agent_socket: str, store: JobStore, caller: SshCaller) -> None:
        self._socket_path, self._store, self._inbox = os.path.join(directory, SOCKET), store, Events()
        self._agent = JobClient(agent_socket)
        self._chores: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._links = RunnerLinks(self._inbox, agent_socket, store.queue_id, caller)
        self._dispatcher = Dispatcher(
            store, self._links, lambda args: QueueWaiter(agent_socket, self._inbox, args), time.time, self._record
        )
        self._answers = QueueAnswers(store, self._dispatcher, self._links, self._cancel_claims)
        self._open: list[OpenRequest] = []
        self._escape = logout.LateEscape(logout.way_to_outlive()[1])
        self._busy_at = time.monotonic()
        self._tick_at = self._prune_at = 0.0

    def run(self, listener: socket.socket) -> None:
        in_thread(lambda: self._accept(listener))
        in_thread(self._do_chores)
        with self._inbox.signals(("SIGTERM", "SIGINT")), contextlib.closing(self._links):
            while self._tick():
                due = min((self._tick_at, *(call.due for call in self._open)))
                source, message = self._inbox.take(due - time.monotonic())
                if isinstance(message, PassSignal):
                    return
                must_plan = message is not None and self._handle(source, message)
                if must_plan:
                    self._dispatcher.plan()
                self._open = [call for call in self._open if not self._try(call)]

    def _tick(self) -> bool:
        """Does what is due. Returns False when the queue should end."""
        now = time.monotonic()
        if now < self._tick_at:
            return True
        self._tick_at = now + _TICK_SECONDS
        if now >= self._prune_at:
            self._prune_at = now + _PRUNE_SECONDS
            with contextlib.suppress(StoreUnwritable):
                self._store.remove_old(time.time())
        attempts, has_tasks = self._dispatcher.attempts.values(), self._store.has_unfinished()
        self._links.tick(None if self._dispatcher.is_asking else {node for each in attempts for node in each.node_ids})
        self._dispatcher.tick()
        self._escape.attempt()
        if attempts or has_tasks or self._open:
            self._busy_at = now
        return now < self._busy_at + _IDLE_SECONDS and not self._is_deleted()

    def _is_deleted(self) -> bool:
        try:
            os.stat(self._socket_path)
        except OSError as error:
            return isinstance(error, FileNotFoundError)
        return False

    def _handle(self, source: object, message: JobMessage) -> bool:
        """Returns True if the tasks that may start, or the nodes for them, may have changed."""
        if isinstance(source, OpenRequest) and isinstance(message, QueueCall):
            self._busy_at = time.monotonic()
            if message.caller is not None:
                self._links.take_login(message.caller)
            self._open.append(source)
        elif isinstance(source, QueueWaiter) and isinstance(message, ClaimsGranted):
            self._dispatcher.granted(source, message.answer)
            return True
        elif isinstance(source, QueueWaiter) and isinstance(message, ClaimsRefused):
            self._dispatcher.refused(source, message)
            return True
        elif isinstance(source, RunnerSession) and self._links.take(source, message):
            return self._hear(source.node_id, message)
        return False

    def _hear(self, node_id: str, message: JobMessage) -> bool:
        if isinstance(message, RunnerOpened):
            self._dispatcher.link_opened(node_id)
        elif isinstance(message, LinkEnded):
            self._dispatcher.link_ended(node_id, is_forgotten=message.is_forgotten)
        elif isinstance(message, CopyNews):
            self._dispatcher.heard(node_id, message)
            return message.ended is not None
        elif isinstance(message, LogPart):
            for call in self._open:
                asked = call.request
                if isinstance(asked, FetchLog) and (asked.node_id, asked.path, asked.offset) == (
                    node_id,
                    message.path,
                    message.offset,
                ):
                    call.log_part = message
        return isinstance(message, RunnerOpened | LinkEnded)

    def _try(self, call: OpenRequest) -> bool:
        """Answers a request if it can. Returns True if it did."""
        try:
            if (result := self._answers.answer(call)) is None:
                return False
            call.reply(QueueAnswer(result=result))
        except ShoalError as error:
            call.reply(QueueAnswer(error=error.to_wire()))
        if call.changes_jobs:
            self._dispatcher.plan()
        return True

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                connection = listener.accept()[0]
                in_thread(lambda connection=connection: self._converse(connection))
            except (OSError, ShoalError):  # no descriptor or thread is left; the client tries again
                time.sleep(_TICK_SECONDS)

    def _converse(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(ShoalError):
            if isinstance(message := next(events.messages(connection.fileno()), None), QueueCall):
                answers: SimpleQueue[JobMessage] = SimpleQueue()
                self._inbox.post(OpenRequest(read_message(message.request), answers.put), message)
                events.send(connection.fileno(), answers.get())

    def _do_chores(self) -> None:
        """Makes the calls to the agent on which nothing depends."""
        while True:
            with contextlib.suppress(ShoalError):
                self._chores.get()()

    def _record(self, attempt: TaskAttempt) -> None:
        end = attempt.verdict
        if end is not None and end.wall_ms is not None and not end.cause and (name := self._store.name_of(attempt.job)):
            end, node = end.but(peak_mb=attempt.peak_mb), {"node_id": attempt.node_ids[attempt.failed_rank or 0]}
            self._chores.put(lambda: self._agent.record_run(name, node, end))

    def _cancel_claims(self, attempt: TaskAttempt) -> None:
        self._chores.put(lambda: self._agent.cancel(attempt.claim_id))

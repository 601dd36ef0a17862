"""The keeper: a forked process that holds a claim for exactly as long as any process of its command exists.

It has a process group of its own, so Ctrl-Z and signals for the caller's job do not stop it. It ends the command at the
time limit, at a cancel, and when the claim is lost. `KeeperProcess` is the parent's handle of a keeper.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import threading
import time
from abc import ABC, abstractmethod

from .. import forks
from ..client.claim import Claim
from ..client.methods.holding import Lease
from ..errors import Internal, Refused, ShoalError, TryAgain
from . import events, processes, surroundings
from .agent_client import JobClient
from .command import RunningCommand
from .events import Events, in_thread
from .messages import (
    CANCELLED,
    LOST,
    SIGNALLED,
    TIMED_OUT,
    TIMEOUT,
    CopyEnded,
    CopyReady,
    CopyStarted,
    EndCopy,
    PassSignal,
    StartCopy,
    failed,
)
from .values import JobMessage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator
    from typing import NoReturn

    from .job import JobTerms, Launch, Variables

# The signal that cancels a detached keeper, whose parent may be gone.
CANCEL_SIGNAL = signal.SIGUSR1
# Seconds that processes get to finish after the command itself has ended, such as a `tee` that still writes its log.
_LINGER_SECONDS = 1.0
# Seconds between two looks at processes that are being ended. A process may fork while it is killed.
_POLL_SECONDS = 0.05
# Seconds between two measurements of memory. The kernel's own peak covers only the largest single process.
_MEASURE_SECONDS = 2.0
# Limits in seconds for one answer of the agent, and for the adoption of the claim.
_ANSWER_SECONDS, _ADOPT_SECONDS = 5.0, 15.0
# Limit in seconds for which a detached keeper holds its claim without the order to start. Its link may be cut.
_START_SECONDS = 60.0
# Seconds before the owner ends a claim by which its command must be dead.
_LIMIT_MARGIN_SECONDS = 0.1
_REQUESTS_TO_END = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT")


class KeeperSite(ABC):
    """The part of a keeper that differs between exec, the relay and the runner. Its methods run in the keeper.

    `is_detached`: a started command outlives the keeper's parent.
    """

    is_detached: bool = False

    @abstractmethod
    def arrange(self) -> tuple[int, bool]:
        """Sets up streams and process group. Returns the terminal's group, and whether to take it at once."""

    def record(self, news: CopyStarted | CopyEnded) -> None:  # noqa: B027 - optional
        """Notes a start before it happens, or an end. An OSError prevents the start."""

    def sync(self) -> None:  # noqa: B027 - optional
        """Makes the noted end durable."""


class KeeperProcess:
    """Forks a keeper. `reports`: the descriptor of its messages, which the caller reads and closes."""

    def __init__(self, launch: Launch, terms: JobTerms, inherited: Variables, site: KeeperSite) -> None:
        processes.adopt_orphans()  # those of a keeper that is killed
        orders, self._orders = os.pipe()
        reports, reporting = os.pipe()
        forks.guard(self._orders)
        self.reports: int = forks.guard(reports)
        self.pid: int = os.fork()
        if self.pid == 0:
            _keep(_CommandKeeper(launch, terms, inherited, site, reporting), orders, reporting, launch.node)
        events.close(orders, reporting)

    def send(self, message: JobMessage) -> None:
        events.send(self._orders, message)

    def close(self) -> None:
        """Waits for the keeper's end."""
        events.close(self._orders)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


def _keep(keeper: _CommandKeeper, orders: int, reports: int, node: str) -> NoReturn:
    """Runs the keeper in a forked child, which must never return into its parent's code."""
    try:
        signal.set_wakeup_fd(-1)  # the parent's, which is closed here
        events.send(reports, keeper.run(orders))
    except ShoalError as error:
        events.send(reports, failed(error, skip=not isinstance(error, Refused)))
    except Exception as error:  # noqa: BLE001 - reported to the user
        events.send(reports, failed(Internal(f"cannot run the command on {node}: {error}")))
    finally:
        os._exit(0)


class _ParentGone(JobMessage):
    pass


class _CommandKeeper:
    """The keeper's loop. All times are of `time.monotonic`; infinity stands for never."""

    def __init__(self, launch: Launch, terms: JobTerms, inherited: Variables, site: KeeperSite, reports: int) -> None:
        self._launch, self._terms, self._inherited, self._site, self._reports = launch, terms, inherited, site, reports
        self._inbox, self._agent = Events(), JobClient(launch.socket, _ANSWER_SECONDS)
        self._claim = Claim(launch.claim, node_id=launch.claim["node"], expires_s=_ADOPT_SECONDS)
        self._lease = Lease([self._claim], threading.Event(), handover=launch.handover, changed=self._wake)
        self._command: RunningCommand | None = None
        self._is_ready = self._is_ending = False
        self._cause = self._problem = self._warning = self._shutdown = ""
        self._passed = (0, -math.inf)
        """The last signal that asked the command to end, and its time."""
        self._start_by = time.monotonic() + _START_SECONDS if site.is_detached else math.inf
        self._time_up = self._term_at = self._kill_at = self._measure_at = math.inf

    def run(self, orders: int) -> CopyEnded:
        """Returns the end, after the last process has ended and the claim is released."""
        if (problem := self._check_machine()) is not None:
            return problem
        with self._unless_files_hang():
            self._warning = surroundings.enter(self._launch, self._terms)
            self._terminal = self._site.arrange()
        processes.adopt_orphans()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        with self._inbox.signals((*events.ENDING, "SIGCHLD")):
            in_thread(lambda: self._read(orders))
            in_thread(lambda: self._agent.maintain(self._lease))
            while not self._step():
                pass
            self._look_for_shutdown()
            return self._finish()

    @contextlib.contextmanager
    def _unless_files_hang(self) -> Generator[None]:
        """Ends this process if the block takes too long. A node with a dead mount would collect task after task."""

        def watch() -> None:
            if not is_over.wait(_ADOPT_SECONDS):
                what = f"the working directory, virtual environment or log does not answer on {self._launch.node}"
                events.send(self._reports, failed(TryAgain(what), skip=True))
                os._exit(0)

        is_over = threading.Event()
        watcher = in_thread(watch)
        try:
            yield
        finally:
            is_over.set()
            watcher.join()

    def _look_for_shutdown(self) -> None:
        """At a shutdown or a logout, systemd signals all processes, and the command may die before the keeper knows."""
        code = self._command and self._command.code
        if self._site.is_detached and not self._cause and code == SIGNALLED + signal.SIGTERM:
            until = time.monotonic() + _LINGER_SECONDS
            while not self._shutdown and time.monotonic() < until:
                source, message = self._inbox.take(until - time.monotonic())
                self._handle(message, is_order=source is self)
            self._cause, self._problem = LOST if self._shutdown else "", self._shutdown

    def _check_machine(self) -> CopyEnded | None:
        """Two machines can have one name, and the agent of the wrong one would forward each renewal."""
        node = self._launch.node
        try:
            if self._agent.call("hello", {}, _ADOPT_SECONDS)["node_id"] == self._claim.node_id:
                return None
        except ShoalError as error:
            return failed(TryAgain(f"cannot take over the claim on {node}: {error.message}"), skip=True)
        return failed(TryAgain(f"ssh to {node} leads to another machine"), skip=True).but(is_elsewhere=True)

    def _wake(self) -> None:
        self._inbox.post(None, None)

    def _read(self, orders: int) -> None:
        for message in events.messages(orders):
            self._inbox.post(self, message)
        self._inbox.post(self, _ParentGone())

    def _step(self) -> bool:
        """Handles one event, and all that is due. Returns True at the end."""
        due = min(self._start_by, self._time_up, self._term_at, self._kill_at, self._measure_at)
        source, message = self._inbox.take(due - time.monotonic())
        self._follow_lease(time.monotonic())
        self._handle(message, is_order=source is self)
        if (command := self._command) is None:
            return self._is_ending or time.monotonic() >= self._start_by
        for stopped in command.reap():
            events.send(self._reports, stopped)
        if command.is_gone():
            return True
        self._act(command, time.monotonic())
        return False

    def _follow_lease(self, now: float) -> None:
        lease = self._lease
        if lease.is_cancelled:
            self._end(CANCELLED)
        if self._claim.lost.is_set():
            self._end(LOST, f"{self._claim.lost_reason}")
            self._kill_at = min(self._kill_at, now + lease.notice_seconds)
        elif lease.is_renewed and not (self._is_ready or self._is_ending):
            self._is_ready = True
            port = surroundings.free_port(self._launch, 1) if self._launch.cluster_host else 0
            events.send(self._reports, CopyReady(master_port=port, warning=self._warning))
        if self._command is not None:
            # The owner counts from the grant, so the way here has used a little of the time.
            last_moment = lease.limit - _LIMIT_MARGIN_SECONDS
            self._kill_at = min(self._kill_at, max(last_moment, now + _POLL_SECONDS))
            if not self._is_ending:
                self._time_up = min(self._time_up, last_moment - self._terms.grace_s)

    def _handle(self, message: JobMessage | None, *, is_order: bool) -> None:
        match message:
            case StartCopy() if not self._is_ending and self._command is None:
                self._start(message)
            case PassSignal(name="SIGCHLD"):
                pass
            case PassSignal(name=CANCEL_SIGNAL.name) if self._site.is_detached and not is_order:
                self._end(CANCELLED)
            case PassSignal(name=name) if self._site.is_detached and not is_order:
                self._shutdown = f"its keeper on {self._launch.node} got {name}, as at a shutdown"
                self._end(LOST, self._shutdown)
            case PassSignal(name=name) if self._command is not None:
                self._command.signal(signal.Signals[name])
                if name in _REQUESTS_TO_END:
                    self._passed = signal.Signals[name], time.monotonic()
            case EndCopy():
                self._end(message.cause)
            case _ParentGone() if self._command is None or not self._site.is_detached:
                self._end()
            case _:
                pass

    def _start(self, order: StartCopy) -> None:
        launch, (caller, foreground) = self._launch, self._terminal
        network = surroundings.network_variables(launch, self._inherited, order.master_port)
        try:
            self._site.record(started := CopyStarted(at=time.time()))
            environment = launch.environment(self._inherited) | network
            self._command = RunningCommand(launch, self._terms, environment, caller=caller, foreground=foreground)
        except OSError as error:
            self._end(LOST, f"{error.strerror}")
            return
        events.send(self._reports, started)
        now = time.monotonic()
        self._start_by, self._time_up = math.inf, now + (self._terms.time_s or math.inf)
        self._measure_at = now + _MEASURE_SECONDS if order.measure else math.inf
        self._follow_lease(now)

    def _end(self, cause: str = "", problem: str = "") -> None:
        """Begins the grace. Only the first cause counts, and none after the command has ended by itself."""
        if self._is_ending:
            return
        now, command = time.monotonic(), self._command
        self._is_ending, self._time_up, self._term_at = True, math.inf, math.inf
        if command is None or command.code is None:
            self._cause, self._problem = cause, problem
        if command is None:
            return
        self._kill_at = min(self._kill_at, now + self._terms.grace_s)
        passed, passed_at = self._passed
        if not cause and command.code == SIGNALLED + signal.SIGINT:  # Ctrl-C goes from the terminal to the command
            passed, passed_at = signal.SIGINT, now
        if not cause and now < passed_at + self._terms.grace_s:
            command.terminate_others(passed)
        else:
            command.signal_all(signal.SIGTERM)
        command.signal_all(signal.SIGCONT)

    def _act(self, command: RunningCommand, now: float) -> None:
        if command.code is not None and not self._is_ending:
            self._term_at = min(self._term_at, now + _LINGER_SECONDS)
        if now >= min(self._time_up, self._term_at):
            self._end(TIMEOUT if now >= self._time_up else "")
        if now >= self._kill_at:
            self._kill_at = now + _POLL_SECONDS
            command.signal_all(signal.SIGKILL)
        if now >= self._measure_at:
            command.measure()
            # Reading the page tables of a large job takes long; spend at most 1 % of the time on it.
            self._measure_at = now + max(_MEASURE_SECONDS, (time.monotonic() - now) * 100)

    def _finish(self) -> CopyEnded:
        """Releases the claim now, so that the caller's next command finds it free. The agent may be slow to answer."""
        end = self._outcome()
        with contextlib.suppress(OSError):
            self._site.record(end)
        with contextlib.suppress(ShoalError):  # the lease then runs out
            about = {"claim_id": self._claim.claim_id, "node": self._claim.node_id, "fence": self._claim.fence}
            end = end.but(peak_gpu_mb=self._agent.call("release", about).get("peak_gpu_memory_mb"))
        with contextlib.suppress(OSError):
            self._site.record(end)
            self._site.sync()
        return end

    def _outcome(self) -> CopyEnded:
        command, node, cause = self._command, self._launch.node, self._cause
        if command is None:
            if cause == LOST:
                return failed(TryAgain(f"cannot start under the claim on {node}: {self._problem}"), skip=True)
            return CopyEnded(code=SIGNALLED + signal.SIGTERM if cause else 0, cause=cause)
        end = CopyEnded(code=command.code or 0)
        if cause == LOST:
            end = failed(TryAgain(f"the claim on {node} was lost, so the command was ended: {self._problem}"))
        elif cause:
            end = CopyEnded(code=TIMED_OUT if cause == TIMEOUT else end.code or SIGNALLED + signal.SIGTERM)
        return end.but(cause=cause, wall_ms=command.wall_ms, peak_mb=command.peak_mb)

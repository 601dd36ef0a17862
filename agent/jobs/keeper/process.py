"""The keeper: a forked process that holds a claim for exactly as long as any process of its command exists.

Theory of operation
-------------------

A claim and a command must begin and end together, although every process around them can die. So one small process
owns both. It adopts the claim, is the parent of the command and of all its orphans, and releases the claim only when
none of them is left. It has a process group of its own, so Ctrl-Z and signals for the caller's job do not stop it.

    parent                  keeper
      | fork                  checks the machine, enters the directory, adopts the claim
      |<-- CopyReady          nothing has run yet, so the parent can wait for the other copies, or give up
      |--- StartCopy -->      notes the start with its `KeeperSite`, and only then forks the command
      |<-- CopyStarted
      |--- PassSignal, EndCopy -->
      |<-- CopyEnded          exactly once, after the last process has ended and the claim is released

The keeper has one loop. Threads only wait, for orders, signals and the agent's renewals, and post to its inbox. Each
turn hands the news to `Deadlines` as facts, and carries out the steps that are due. All decisions about time are made
there, and none here; `StopSignals` knows which processes a step reaches. `MemoryWatch` has its own schedule.

`KeeperProcess` is the parent's handle of a keeper.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping
from typing import Any, NoReturn

from ... import forks
from ...client.claim import Claim
from ...client.connection import ClientStream
from ...client.methods.holding import Lease
from ...errors import Internal, Refused, ShoalError, TryAgain, Unreachable
from ...late_imports import load_code_soon
from ...protocol.environment import JOB_PORTS
from ..claiming.agent_client import JobClient
from ..lifecycle.deadlines import Deadlines, Step
from ..lifecycle.memory import MemoryWatch
from ..lifecycle.ports import JobPorts
from ..lifecycle.worker import PublishedWorker
from ..model.keeper_messages import (
    CANCELLED,
    FAILED,
    LEFT_BEHIND,
    LOST,
    SIGNALLED,
    TIMED_OUT,
    TIMEOUT,
    CopyEnded,
    CopyReady,
    CopyStarted,
    EndCopy,
    LogSpan,
    PassSignal,
    StartCopy,
    failed,
    stray_text,
)
from ..model.plain import JobMessage
from ..model.spec import REQUEUE_MARK, JobTerms, Launch, Variables
from ..system import events, processes
from ..system.events import Events, in_thread
from . import executables, run_environment
from .command import RunningCommand

# The signal that cancels a detached keeper, whose parent may be gone.
CANCEL_SIGNAL = signal.SIGUSR1
# Limits in seconds for one answer of the agent, and for the adoption of the claim.
_ANSWER_SECONDS, _ADOPT_SECONDS = 5.0, 15.0
# Seconds between two tries to note an end or to release a claim, and the limit of all tries.
_RETRY_SECONDS, _GIVE_UP_SECONDS = 1.0, 7 * 86400.0
# Limit in seconds for which a warning may delay SIGTERM.
_WARN_SECONDS = 0.2
# The cgroup of a login, a desktop's terminal or a tmux pane.
_LOGIN_SCOPE = rb"/user\.slice/.*\.scope\n"
_CONTAINER_SURVIVES = "the job's container may still run on {node}; look for it with `docker ps` or `podman ps`"


class KeeperSite(ABC):
    """The part of a keeper that differs between exec, the relay and the runner. Its methods run in the keeper.

    `is_detached`: a started command outlives the keeper's parent.
    `expects_hangup`: a shutdown may bring SIGHUP, which the command must ignore in order to save.
    """

    is_detached: bool = False
    expects_hangup: bool = False

    @abstractmethod
    def arrange(self) -> tuple[int, bool]:
        """Sets up streams and process group. Returns the terminal's group, and whether to take it at once."""

    def completed(self, launch: Launch) -> Launch:
        """Returns the copy as it is executed, at the last moment before that."""
        return launch

    def record(self, news: CopyStarted | CopyEnded) -> None:  # noqa: B027 - optional
        """Notes a start before it happens, or an end. An OSError prevents the start. An end is tried again."""

    def log_span(self) -> LogSpan | None:  # noqa: B027 - optional
        """Returns the part of the log from the first call until now; None if the site has no log."""

    def watch_log(self, moved: Callable[[LogSpan], object]) -> None:  # noqa: B027 - optional
        """Follows the log of a started command. Calls `moved` in another thread if its part gets another start."""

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
        load_code_soon()
        keeper.run(orders)
    except ShoalError as error:
        events.send(reports, failed(error, skip=not isinstance(error, Refused)))
    except Exception as error:  # noqa: BLE001 - reported to the user
        events.send(reports, failed(Internal(f"cannot run the command on {node}: {error}")))
    finally:
        os._exit(0)


def _tell(text: str) -> None:
    """Writes to the standard error of the job, which the keeper shares."""
    with contextlib.suppress(OSError):
        os.write(2, f"shoal: {text}\n".encode())


def _warn(text: str) -> threading.Thread:
    """Writes a warning in a thread, because the job's standard error may be a full pipe."""
    return in_thread(lambda: _tell(f"warning: {text}"))


def _delays_shutdown(terms: JobTerms, site: KeeperSite) -> bool:
    """Returns False for a server, which serves to the last, and in a systemd service, which has its own way to stop."""
    if terms.publish:
        return False
    return site.is_detached or re.search(_LOGIN_SCOPE, processes.proc_file("self", "cgroup")) is not None


class _ParentGone(JobMessage):
    pass


class _KeepersClient(JobClient):
    """Checks before each stream that the agent is still that of the claim's node, and calls `replaced` if it is not."""

    def __init__(self, launch: Launch, replaced: Callable[[], None], *, delays_shutdown: bool) -> None:
        super().__init__(launch.socket, _ANSWER_SECONDS)
        self._node_id, self._replaced, self._delays_shutdown = launch.claim["node"], replaced, delays_shutdown

    def _open_stream(self, call: str, args: Mapping[str, Any], timeout: float) -> ClientStream:
        until = time.monotonic() + timeout
        hello = self.call("hello", {}, timeout)
        if hello["node_id"] != self._node_id:
            self._replaced()
            raise Unreachable("the agent has another id")
        if call == "keep" and self._delays_shutdown and "shutting_down" in hello["calls"]:  # agents have it from 0.12
            args = {**args, "shutdown": True}
        return super()._open_stream(call, args, max(0.01, until - time.monotonic()))


class _CommandKeeper:
    """The keeper's loop."""

    def __init__(self, launch: Launch, terms: JobTerms, inherited: Variables, site: KeeperSite, reports: int) -> None:
        self._launch, self._terms, self._inherited, self._site, self._reports = launch, terms, inherited, site, reports
        self._inbox = Events()
        self._agent = _KeepersClient(launch, self._agent_replaced, delays_shutdown=_delays_shutdown(terms, site))
        self._claim = Claim(launch.claim, node_id=launch.claim["node"], expires_s=_ADOPT_SECONDS)
        self._lease = Lease([self._claim], threading.Event(), handover=launch.handover, changed=self._wake)
        self._command: RunningCommand | None = None
        self._worker: PublishedWorker | None = None
        self._deadlines = Deadlines(terms, time.monotonic(), is_detached=site.is_detached)
        self._ports = JobPorts(launch)
        self._is_ready = self._is_warned = self._has_other_agent = False
        self._warning, self._tmpdir = "", b""
        self._memory = MemoryWatch(launch.claim.get("memory_mb", 0), is_server=bool(terms.publish))

    def run(self, orders: int) -> None:
        """Reports the end after the last process has ended and the claim is released."""
        if (problem := self._check_machine()) is not None:
            events.send(self._reports, problem)
            return
        if self._terms.publish:
            self._ports.hold(self._terms.port)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        with self._unless_files_hang():
            self._warning = run_environment.enter(self._launch, self._terms)
            self._foreign = executables.why_foreign(self._launch, self._inherited)
            may_skip = self._foreign and self._terms.skips_foreign
            # The node's own Python cannot stand in for that of a virtual environment.
            if may_skip and (
                self._terms.needs_venv or not executables.has_other_on_path(self._launch, self._inherited)
            ):
                events.send(self._reports, failed(Refused(self._foreign)).but(is_foreign=True))
                return
            self._terminal = self._site.arrange()
        processes.adopt_orphans()
        with self._inbox.signals((*events.ENDING, "SIGCHLD")):
            in_thread(lambda: self._read(orders))
            in_thread(lambda: self._agent.maintain(self._lease))
            while not self._turn():
                pass
            self._finish()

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

    def _check_machine(self) -> CopyEnded | None:
        """Two machines can have one name, and the agent of the wrong one would forward each renewal."""
        node = self._launch.node
        try:
            if (status := self._agent.call("status", {}, _ADOPT_SECONDS))["node_id"] == self._claim.node_id:
                self._ports = JobPorts(self._launch, status.get("job_ports", JOB_PORTS))
                return None
        except ShoalError as error:
            return failed(TryAgain(f"cannot take over the claim on {node}: {error.message}"), skip=True)
        return failed(TryAgain(f"ssh to {node} leads to another machine"), skip=True).but(is_elsewhere=True)

    def _agent_replaced(self) -> None:
        """The new agent knows nothing of the claim, and holds its grants back only until the command is dead."""
        self._has_other_agent, self._lease.notice_seconds = True, 0.0
        self._lease.lose("its agent has come back without its state")

    def _wake(self) -> None:
        self._inbox.post(None, None)

    def _read(self, orders: int) -> None:
        for message in events.messages(orders):
            self._inbox.post(self, message)
        self._inbox.post(self, _ParentGone())

    def _turn(self) -> bool:
        """Handles one event, and all that is due. Returns True at the end."""
        seconds = min(self._deadlines.next_at(), self._memory.poll_at) - time.monotonic()
        if self._command is not None:
            seconds = min(seconds, self._command.poll_seconds)
        source, message = self._inbox.take(seconds)
        if self._worker is not None:  # before a cancel, whose drain depends on it
            self._deadlines.checked(may_serve=self._worker.may_serve)
            if self._worker.is_unused:
                self._deadlines.unused(time.monotonic(), self._worker.round_trip_s)
        self._follow_lease(time.monotonic())
        self._handle(message, time.monotonic(), is_order=source is self)
        if self._command is not None:
            self._follow_command(self._command)
            # A refusal waits for the start: without one, the queue would try for ever.
            if self._worker is not None and self._worker.failure:
                self._deadlines.end(time.monotonic(), FAILED, self._worker.failure)
        steps = self._deadlines.take_due(time.monotonic())
        if self._command is not None:
            for step in steps:
                self._carry_out(step, self._command)
        if time.monotonic() >= self._memory.poll_at:
            self._memory.poll(time.monotonic())
        return Step.FINISH in steps

    def _follow_lease(self, now: float) -> None:
        lease, deadlines = self._lease, self._deadlines
        deadlines.claim_limit = lease.limit
        deadlines.time_s = lease.time_s or deadlines.time_s
        if lease.stray_gpus and not self._is_warned:
            self._is_warned = True
            _warn(stray_text(lease.stray_gpus))
        if lease.is_cancelled:
            deadlines.end(now, CANCELLED)
        if lease.shutdown:
            deadlines.shut_down(now, why := f"{self._launch.node} is shutting down")
            if lease.shutdown == "kill":
                deadlines.lost(now, why, notice_s=0.0)
        if self._claim.lost.is_set():
            deadlines.lost(now, f"{self._claim.lost_reason}", lease.notice_seconds)
        elif lease.is_renewed and not (self._is_ready or deadlines.is_ending):
            self._is_ready = True
            port = self._ports.free(1) if self._launch.cluster_host else 0
            events.send(self._reports, CopyReady(master_port=port, warning=self._warning))
            if self._terms.publish:
                self._publish(self._ports.held)

    def _publish(self, port: int) -> PublishedWorker:
        if self._worker is None:
            self._worker = PublishedWorker(
                self._agent, self._terms.but(port=port), self._claim.claim_id, self._wake, _tell
            )
        return self._worker

    def _follow_command(self, command: RunningCommand) -> None:
        for stopped in command.reap():
            events.send(self._reports, stopped)
        if command.code is not None:
            self._deadlines.exited(time.monotonic(), command.code)
        if command.is_gone():
            self._deadlines.gone(time.monotonic())

    def _handle(self, message: JobMessage | None, now: float, *, is_order: bool) -> None:
        deadlines = self._deadlines
        match message:
            case StartCopy() if not deadlines.is_ending and self._command is None:
                self._start(message)
            case PassSignal(name="SIGCHLD"):
                pass
            case PassSignal(name=CANCEL_SIGNAL.name) if self._site.is_detached and not is_order:
                deadlines.end(now, CANCELLED)
            case PassSignal(name=name) if self._site.is_detached and not is_order:
                deadlines.shut_down(now, f"its keeper on {self._launch.node} got {name}, as at a shutdown")
            case PassSignal(name=name) if self._command is not None:
                self._command.signal(signal.Signals[name])
                deadlines.passed(now, signal.Signals[name])
            case EndCopy():
                deadlines.end(now, message.cause)
            case _ParentGone() if self._command is None or not self._site.is_detached:
                deadlines.end(now)
            case _:
                pass

    def _start(self, order: StartCopy) -> None:
        launch = self._launch
        try:
            port = self._ports.hold(self._terms.port) if self._terms.publish else self._ports.free(0)
        except ShoalError as error:
            self._deadlines.end(time.monotonic(), LOST, error.message)
            return
        network = run_environment.network_variables(launch, self._inherited, port, order.master_port)
        if self._terms.publish:
            launch = launch.with_port(network[b"SHOAL_PORT"])
        try:
            environment = launch.environment(self._inherited) | network
            if self._site.is_detached:  # Python would hold its output back from a file, and lose it at a signal
                environment.setdefault(b"PYTHONUNBUFFERED", b"1")
            if self._terms.has_tmpdir:
                environment[b"SHOAL_TMPDIR"] = self._tmpdir = run_environment.make_tmpdir(environment)
            started = CopyStarted(at=time.time(), keeper=processes.fingerprint(os.getpid()), log=self._site.log_span())
            if self._site.is_detached:
                edited = run_environment.edited_script(self._terms, launch.directory)
                started = started.but(edited_script=edited, tmpdir=self._tmpdir)
            self._site.record(started)
            launch = self._site.completed(launch)
            self._command = RunningCommand(
                launch,
                self._terms,
                environment,
                self._terminal,
                expects_hangup=self._site.expects_hangup,
                foreign=self._foreign,
            )
        except OSError as error:
            self._deadlines.end(time.monotonic(), LOST, f"{error.strerror}")
            return
        events.send(self._reports, started)
        self._site.watch_log(lambda span: events.send(self._reports, started.but(log=span)))
        self._deadlines.started(time.monotonic())
        self._memory.started(time.monotonic())
        if self._terms.publish:
            knows_port = any(b"%d" % port in word or b"SHOAL_PORT" in word for word in launch.arguments)
            self._publish(port).started(port, knows_port=knows_port)

    def _carry_out(self, step: Step, command: RunningCommand) -> None:
        match step:
            case Step.WARN:
                if (number := getattr(signal, self._terms.warning_signal, None)) is not None:
                    command.stop.warn(command.find_processes(), number, shell_only=self._terms.warns_shell)
            case Step.WITHDRAW:
                self._withdraw()
            case Step.COUNT:
                self._deadlines.counted(self._worker.requests_in_flight(command.idle_seconds()) if self._worker else 0)
            case Step.TERMINATE:
                self._terminate(command)
            case Step.TERMINATE_SPARED | Step.END_SPARING:
                is_late = step is Step.END_SPARING
                command.stop.terminate_spared(command.find_processes(), time.monotonic(), all_helpers=is_late)
            case Step.TERMINATE_OTHERS:
                command.stop.terminate_others(command.find_processes(), self._deadlines.passed_signal)
                command.resume()
            case Step.KILL:
                command.stop.kill(command.find_processes(), time.monotonic())
            case Step.FINISH:
                command.pipes.flush()
                if command.containers.may_survive:
                    _warn(_CONTAINER_SURVIVES.format(node=self._launch.node)).join(_WARN_SECONDS)
        if step in (Step.TERMINATE, Step.TERMINATE_SPARED, Step.END_SPARING) and command.stop.spared:
            self._deadlines.spared(time.monotonic())

    def _terminate(self, command: RunningCommand) -> None:
        if self._deadlines.left_processes and command.containers.is_only_engine_left(command.find_processes()):
            self._deadlines.left_processes = False
        if self._deadlines.left_processes and not self._site.is_detached:  # a log may be a job's result
            _warn(LEFT_BEHIND).join(_WARN_SECONDS)  # the keeper may exit right after this step
        command.stop.terminate(command.find_processes())
        command.resume()

    def _withdraw(self) -> None:
        if self._worker is not None:
            self._worker.withdraw()

    def _finish(self) -> None:
        """Releases the claim now, so that the caller's next command finds it free. The agent may be slow to answer."""
        self._withdraw()
        self._ports.release()
        end = self._outcome().but(log=self._site.log_span())
        with contextlib.suppress(OSError):
            self._site.record(end)
        if released := self._release():
            end = end.but(
                peak_gpu_mb=released.get("peak_gpu_memory_mb"), strayed=stray_text(released.get("stray_gpus") or ())
            )
            if end.cause == CANCELLED and self._terms.is_on_demand:
                end = end.but(reason=self._why_stopped())
                if end.reason and self._worker is not None and self._worker.mistake_text:  # a failed load
                    end = end.but(cause=FAILED, reason=self._worker.mistake_text)
        is_stored = self._store(end)
        if self._tmpdir:
            run_environment.remove_tmpdir(self._tmpdir)
        events.send(self._reports, end)
        # The parent may be gone. As long as this process lives, the next runner waits for the result.
        # An agent that is away would come back with the claim, and deny a replacement its GPUs for the whole lease.
        awaits_agent = released is None and self._site.is_detached and not self._deadlines.is_shutting_down
        give_up = time.monotonic() + _GIVE_UP_SECONDS
        while (awaits_agent or not is_stored) and time.monotonic() < give_up:
            if self._inbox.take(_RETRY_SECONDS)[1] == PassSignal(name="SIGTERM"):
                give_up = 0.0
            is_stored = is_stored or self._store(end)
            awaits_agent = awaits_agent and not self._claim.lost.is_set() and self._release() is None

    def _why_stopped(self) -> str:
        """Returns the node's reason for a cancel, such as `evicted for chat of ann`; "" if it does not tell."""
        with contextlib.suppress(ShoalError):
            answer = self._agent.call("claims", {"claim_id": self._claim.claim_id, "node": self._claim.node_id})
            return answer.get("stop", "").removeprefix("was ")
        return ""

    def _release(self) -> Mapping[str, Any] | None:
        """Returns what the agent has measured of the claim, or None if it does not answer."""
        if self._has_other_agent:
            return {}
        about = {"claim_id": self._claim.claim_id, "node": self._claim.node_id, "fence": self._claim.fence}
        try:
            return self._agent.call("release", about)
        except (Unreachable, TryAgain):
            return None
        except ShoalError:  # the lease then runs out
            return {}

    def _store(self, end: CopyEnded) -> bool:
        try:
            self._site.record(end)
            self._site.sync()
        except OSError:
            return False
        return True

    def _outcome(self) -> CopyEnded:
        command, node, cause = self._command, self._launch.node, self._deadlines.cause
        if command is None:
            if cause == LOST:
                return failed(TryAgain(f"cannot start under the claim on {node}: {self._deadlines.problem}"), skip=True)
            return CopyEnded(code=SIGNALLED + signal.SIGTERM if cause else 0, cause=cause)
        end = CopyEnded(code=command.code or 0)
        if cause == LOST:
            end = failed(TryAgain(f"the claim on {node} was lost, so the command was ended: {self._deadlines.problem}"))
        elif cause:
            end = CopyEnded(code=TIMED_OUT if cause == TIMEOUT else end.code or SIGNALLED + signal.SIGTERM)
        elif self._tmpdir and os.path.exists(os.path.join(self._tmpdir, REQUEUE_MARK.encode())):
            end = CopyEnded(code=end.code or 1)
        reason = self._deadlines.problem if cause == FAILED else ""
        end = end.but(
            cause=cause, reason=reason, time_s=self._lease.time_s, left_processes=self._deadlines.left_processes
        )
        return end.but(
            wall_ms=command.wall_ms,
            peak_mb=max(command.peak_mb, self._memory.peak_resident_mb),
            memory_warning=self._memory.warning(end.code if cause in ("", FAILED) else 0, node, time.monotonic()),
        )

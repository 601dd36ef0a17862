"""The keeper: a forked process that holds a claim for exactly as long as any process of its command exists.

Theory of operation
-------------------

A claim and a command must begin and end together, although every process around them can die. So one small process
owns both. It adopts the claim, is the parent of the command and of all its orphans, and releases the claim only when
none of them is left. It has a process group of its own, so Ctrl-Z and signals for the caller's job do not stop it.

    parent                  keeper
      | fork                  checks the machine, enters the directory, adopts the claim
      |<-- CopyReady          nothing has run yet, so the parent can wait for the other copies, or give up
      |--- StartCopy -->      notes the start with its `KeeperHooks`, and only then forks the command
      |<-- CopyStarted
      |--- PassSignal, EndCopy -->
      |<-- CopyEnded          exactly once, after the last process has ended and the claim is released

The keeper has one loop. Threads only wait, for orders, signals and the agent's renewals, and post to its inbox. Each
turn hands the news to `CommandDeadlines` as facts, and carries out the steps that are due. All decisions about time are
made there, and none here; `StopSignals` knows which processes a step reaches. `MemoryMonitor` has its own schedule.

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
from ...late_imports import snapshot_source_later
from ...protocol.environment import JOB_PORTS
from ..claiming.agent_client import JobClient
from ..lifecycle.deadlines import CommandDeadlines, KeeperStep
from ..lifecycle.memory import MemoryMonitor
from ..lifecycle.ports import JobPorts
from ..lifecycle.worker import PublishedWorker
from ..model.keeper_messages import (
    CANCELLED,
    FAILED,
    LEFTOVER_PROCESSES_WARNING,
    LOST,
    SIGNAL_EXIT_BASE,
    TIMEOUT,
    TIMEOUT_EXIT_CODE,
    CopyEnded,
    CopyReady,
    CopyStarted,
    EndCopy,
    ForwardSignal,
    LogSpan,
    StartCopy,
    end_with_error,
    stray_gpu_warning,
)
from ..model.plain import JobMessage
from ..model.spec import REQUEUE_MARKER_FILE, CopyLaunch, JobTerms, Variables
from ..system import events, processes
from ..system.events import EventQueue, start_daemon_thread
from . import executables, run_environment
from .command import RunningCommand

# The signal that cancels a detached keeper, whose parent may be gone.
CANCEL_SIGNAL = signal.SIGUSR1
# Limits in seconds for one answer of the agent, and for the adoption of the claim.
_AGENT_TIMEOUT_SECONDS, _ADOPT_SECONDS = 5.0, 15.0
# Seconds between two tries to note an end or to release a claim, and the limit of all tries.
_RETRY_SECONDS, _GIVE_UP_SECONDS = 1.0, 7 * 86400.0
# Limit in seconds for which a warning may delay SIGTERM.
_WARN_SECONDS = 0.2
# The cgroup of a login, a desktop's terminal or a tmux pane.
_LOGIN_SCOPE = rb"/user\.slice/.*\.scope\n"
_CONTAINER_SURVIVES = "the job's container may still run on {node}; look for it with `docker ps` or `podman ps`"


class KeeperHooks(ABC):
    """The part of a keeper that differs between exec, the relay and the runner. Its methods run in the keeper.

    `is_detached`: a started command outlives the keeper's parent.
    `expects_hangup`: a shutdown may bring SIGHUP, which the command must ignore in order to save.
    """

    is_detached: bool = False
    expects_hangup: bool = False

    @abstractmethod
    def set_up_process(self) -> tuple[int, bool]:
        """Sets up streams and process group. Returns the terminal's group, and whether to take it at once."""

    def finalize_launch(self, launch: CopyLaunch) -> CopyLaunch:
        """Returns the copy as it is executed, at the last moment before that."""
        return launch

    def record_status(self, status: CopyStarted | CopyEnded) -> None:  # noqa: B027 - optional
        """Notes a start before it happens, or an end. An OSError prevents the start. An end is tried again."""

    def log_span(self) -> LogSpan | None:  # noqa: B027 - optional
        """Returns the part of the log from the first call until now; None if the site has no log."""

    def watch_log(self, on_moved: Callable[[LogSpan], object]) -> None:  # noqa: B027 - optional
        """Follows the log of a started command. Calls `on_moved` in another thread if its part gets another start."""

    def sync_to_disk(self) -> None:  # noqa: B027 - optional
        """Makes the noted end durable."""


class KeeperProcess:
    """Forks a keeper. `report_pipe`: the descriptor of its messages, which the caller reads and closes."""

    def __init__(self, launch: CopyLaunch, terms: JobTerms, inherited: Variables, hooks: KeeperHooks) -> None:
        processes.become_subreaper()  # those of a keeper that is killed
        orders, self._command_pipe = os.pipe()
        reports, reporting = os.pipe()
        forks.close_fd_in_children(self._command_pipe)
        self.report_pipe: int = forks.close_fd_in_children(reports)
        self.pid: int = os.fork()
        if self.pid == 0:
            _run_keeper_and_exit(
                _KeeperLoop(launch, terms, inherited, hooks, reporting), orders, reporting, launch.node_name
            )
        events.close_descriptors(orders, reporting)

    def send(self, message: JobMessage) -> None:
        events.send_message(self._command_pipe, message)

    def close(self) -> None:
        """Waits for the keeper's end."""
        events.close_descriptors(self._command_pipe)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


def _run_keeper_and_exit(keeper: _KeeperLoop, orders: int, reports: int, node: str) -> NoReturn:
    """Runs the keeper in a forked child, which must never return into its parent's code."""
    try:
        signal.set_wakeup_fd(-1)  # the parent's, which is closed here
        snapshot_source_later()
        keeper.run(orders)
    except ShoalError as error:
        events.send_message(reports, end_with_error(error, skip=not isinstance(error, Refused)))
    except Exception as error:  # noqa: BLE001 - reported to the user
        events.send_message(reports, end_with_error(Internal(f"cannot run the command on {node}: {error}")))
    finally:
        os._exit(0)


def _print_to_job_stderr(text: str) -> None:
    """Writes to the standard error of the job, which the keeper shares."""
    with contextlib.suppress(OSError):
        os.write(2, f"shoal: {text}\n".encode())


def _warn_in_background(text: str) -> threading.Thread:
    """Writes a warning in a thread, because the job's standard error may be a full pipe."""
    return start_daemon_thread(lambda: _print_to_job_stderr(f"warning: {text}"))


def _should_delay_shutdown(terms: JobTerms, hooks: KeeperHooks) -> bool:
    """Returns False for a server, which serves to the last, and in a systemd service, which has its own way to stop."""
    if terms.publish:
        return False
    return hooks.is_detached or re.search(_LOGIN_SCOPE, processes.read_proc_file("self", "cgroup")) is not None


class _ParentGone(JobMessage):
    pass


class _KeeperAgentClient(JobClient):
    """Checks before each stream that the agent is still that of the claim's node.

    Calls `on_agent_replaced` if it is not.
    """

    def __init__(self, launch: CopyLaunch, on_agent_replaced: Callable[[], None], *, delays_shutdown: bool) -> None:
        super().__init__(launch.socket, _AGENT_TIMEOUT_SECONDS)
        self._node_id, self._on_agent_replaced, self._delays_shutdown = (
            launch.claim["node"],
            on_agent_replaced,
            delays_shutdown,
        )

    def _open_stream(self, call: str, args: Mapping[str, Any], timeout: float) -> ClientStream:
        until = time.monotonic() + timeout
        hello = self.call("hello", {}, timeout)
        if hello["node_id"] != self._node_id:
            self._on_agent_replaced()
            raise Unreachable("the agent has another id")
        if call == "keep" and self._delays_shutdown and "shutting_down" in hello["calls"]:  # agents have it from 0.12
            args = {**args, "shutdown": True}
        return super()._open_stream(call, args, max(0.01, until - time.monotonic()))


class _KeeperLoop:
    """The keeper's loop."""

    def __init__(
        self, launch: CopyLaunch, terms: JobTerms, inherited: Variables, hooks: KeeperHooks, reports: int
    ) -> None:
        self._launch, self._terms, self._inherited, self._hooks, self._reports = (
            launch,
            terms,
            inherited,
            hooks,
            reports,
        )
        self._inbox = EventQueue()
        self._agent = _KeeperAgentClient(
            launch, self._handle_agent_replaced, delays_shutdown=_should_delay_shutdown(terms, hooks)
        )
        self._claim = Claim(launch.claim, node_id=launch.claim["node"], expires_s=_ADOPT_SECONDS)
        self._lease = Lease([self._claim], threading.Event(), handover=launch.handover, changed=self._wake_loop)
        self._command: RunningCommand | None = None
        self._worker: PublishedWorker | None = None
        self._deadlines = CommandDeadlines(terms, time.monotonic(), is_detached=hooks.is_detached)
        self._ports = JobPorts(launch)
        self._is_ready = self._is_warned = self._has_other_agent = False
        self._warning, self._tmpdir = "", b""
        self._memory = MemoryMonitor(launch.claim.get("memory_mb", 0), is_server=bool(terms.publish))

    def run(self, orders: int) -> None:
        """Reports the end after the last process has ended and the claim is released."""
        if (problem := self._check_node_identity()) is not None:
            events.send_message(self._reports, problem)
            return
        if self._terms.publish:
            self._ports.hold_port(self._terms.port)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        with self._exit_if_files_hang():
            self._warning = run_environment.enter_job_environment(self._launch, self._terms)
            self._arch_mismatch = executables.architecture_mismatch(self._launch, self._inherited)
            may_skip = self._arch_mismatch and self._terms.skips_foreign
            # The node's own Python cannot stand in for that of a virtual environment.
            if may_skip and (
                self._terms.needs_venv
                or not executables.has_runnable_alternative_on_path(self._launch, self._inherited)
            ):
                events.send_message(
                    self._reports, end_with_error(Refused(self._arch_mismatch)).replace(is_foreign=True)
                )
                return
            self._terminal = self._hooks.set_up_process()
        processes.become_subreaper()
        with self._inbox.capture_signals((*events.TERMINATING_SIGNALS, "SIGCHLD")):
            start_daemon_thread(lambda: self._read_parent_messages(orders))
            start_daemon_thread(lambda: self._agent.keep_renewing(self._lease))
            while not self._run_iteration():
                pass
            self._release_and_report_end()

    @contextlib.contextmanager
    def _exit_if_files_hang(self) -> Generator[None]:
        """Ends this process if the block takes too long. A node with a dead mount would collect task after task."""

        def watch() -> None:
            if not is_over.wait(_ADOPT_SECONDS):
                what = f"the working directory, virtual environment or log does not answer on {self._launch.node_name}"
                events.send_message(self._reports, end_with_error(TryAgain(what), skip=True))
                os._exit(0)

        is_over = threading.Event()
        watcher = start_daemon_thread(watch)
        try:
            yield
        finally:
            is_over.set()
            watcher.join()

    def _check_node_identity(self) -> CopyEnded | None:
        """Two machines can have one name, and the agent of the wrong one would forward each renewal."""
        node = self._launch.node_name
        try:
            if (status := self._agent.call("status", {}, _ADOPT_SECONDS))["node_id"] == self._claim.node_id:
                self._ports = JobPorts(self._launch, status.get("job_ports", JOB_PORTS))
                return None
        except ShoalError as error:
            return end_with_error(TryAgain(f"cannot take over the claim on {node}: {error.message}"), skip=True)
        return end_with_error(TryAgain(f"ssh to {node} leads to another machine"), skip=True).replace(is_elsewhere=True)

    def _handle_agent_replaced(self) -> None:
        """The new agent knows nothing of the claim, and holds its grants back only until the command is dead."""
        self._has_other_agent, self._lease.notice_seconds = True, 0.0
        self._lease.lose("its agent has come back without its state")

    def _wake_loop(self) -> None:
        self._inbox.post(None, None)

    def _read_parent_messages(self, orders: int) -> None:
        for message in events.read_messages(orders):
            self._inbox.post(self, message)
        self._inbox.post(self, _ParentGone())

    def _run_iteration(self) -> bool:
        """Handles one event, and all that is due. Returns True at the end."""
        seconds = min(self._deadlines.next_step_at(), self._memory.poll_at) - time.monotonic()
        if self._command is not None:
            seconds = min(seconds, self._command.poll_seconds)
        source, message = self._inbox.next_event(seconds)
        if self._worker is not None:  # before a cancel, whose drain depends on it
            self._deadlines.record_health(may_serve=self._worker.may_serve)
            if self._worker.is_unused:
                self._deadlines.record_worker_unused(time.monotonic(), self._worker.round_trip_s)
        self._poll_lease(time.monotonic())
        self._handle_message(message, time.monotonic(), is_from_parent=source is self)
        if self._command is not None:
            self._poll_command(self._command)
            # A refusal waits for the start: without one, the queue would try for ever.
            if self._worker is not None and self._worker.failure:
                self._deadlines.begin_stop(time.monotonic(), FAILED, self._worker.failure)
        steps = self._deadlines.take_due_steps(time.monotonic())
        if self._command is not None:
            for step in steps:
                self._perform_step(step, self._command)
        if time.monotonic() >= self._memory.poll_at:
            self._memory.poll(time.monotonic())
        return KeeperStep.FINISH in steps

    def _poll_lease(self, now: float) -> None:
        lease, deadlines = self._lease, self._deadlines
        deadlines.claim_ends_at = lease.limit
        deadlines.time_s = lease.time_s or deadlines.time_s
        if lease.stray_gpus and not self._is_warned:
            self._is_warned = True
            _warn_in_background(stray_gpu_warning(lease.stray_gpus))
        if lease.is_cancelled:
            deadlines.begin_stop(now, CANCELLED)
        if lease.shutdown:
            deadlines.record_shutdown(now, why := f"{self._launch.node_name} is shutting down")
            if lease.shutdown == "kill":
                deadlines.record_claim_lost(now, why, notice_s=0.0)
        if self._claim.lost.is_set():
            deadlines.record_claim_lost(now, f"{self._claim.lost_reason}", lease.notice_seconds)
        elif lease.is_renewed and not (self._is_ready or deadlines.is_ending):
            self._is_ready = True
            port = self._ports.find_free_port(1) if self._launch.cluster_host else 0
            events.send_message(self._reports, CopyReady(master_port=port, warning=self._warning))
            if self._terms.publish:
                self._ensure_worker_published(self._ports.held_port)

    def _ensure_worker_published(self, port: int) -> PublishedWorker:
        if self._worker is None:
            self._worker = PublishedWorker(
                self._agent, self._terms.replace(port=port), self._claim.claim_id, self._wake_loop, _print_to_job_stderr
            )
        return self._worker

    def _poll_command(self, command: RunningCommand) -> None:
        for stopped in command.reap_children():
            events.send_message(self._reports, stopped)
        if command.exit_code is not None:
            self._deadlines.record_exit(time.monotonic(), command.exit_code)
        if command.has_fully_exited():
            self._deadlines.record_all_exited(time.monotonic())

    def _handle_message(self, message: JobMessage | None, now: float, *, is_from_parent: bool) -> None:
        deadlines = self._deadlines
        match message:
            case StartCopy() if not deadlines.is_ending and self._command is None:
                self._start_command(message)
            case ForwardSignal(name="SIGCHLD"):
                pass
            case ForwardSignal(name=CANCEL_SIGNAL.name) if self._hooks.is_detached and not is_from_parent:
                deadlines.begin_stop(now, CANCELLED)
            case ForwardSignal(name=name) if self._hooks.is_detached and not is_from_parent:
                deadlines.record_shutdown(now, f"its keeper on {self._launch.node_name} got {name}, as at a shutdown")
            case ForwardSignal(name=name) if self._command is not None:
                self._command.signal_group(signal.Signals[name])
                deadlines.record_forwarded_signal(now, signal.Signals[name])
            case EndCopy():
                deadlines.begin_stop(now, message.cause)
            case _ParentGone() if self._command is None or not self._hooks.is_detached:
                deadlines.begin_stop(now)
            case _:
                pass

    def _start_command(self, order: StartCopy) -> None:
        launch = self._launch
        try:
            port = self._ports.hold_port(self._terms.port) if self._terms.publish else self._ports.find_free_port(0)
        except ShoalError as error:
            self._deadlines.begin_stop(time.monotonic(), LOST, error.message)
            return
        network = run_environment.network_variables(launch, self._inherited, port, order.master_port)
        if self._terms.publish:
            launch = launch.with_port(network[b"SHOAL_PORT"])
        try:
            environment = launch.build_environment(self._inherited) | network
            if self._hooks.is_detached:  # Python would hold its output back from a file, and lose it at a signal
                environment.setdefault(b"PYTHONUNBUFFERED", b"1")
            if self._terms.has_tmpdir:
                environment[b"SHOAL_TMPDIR"] = self._tmpdir = run_environment.make_tmpdir(environment)
            started = CopyStarted(
                at=time.time(), keeper=processes.process_fingerprint(os.getpid()), log=self._hooks.log_span()
            )
            if self._hooks.is_detached:
                edited = run_environment.script_if_edited(self._terms, launch.directory)
                started = started.replace(edited_script=edited, tmpdir=self._tmpdir)
            self._hooks.record_status(started)
            launch = self._hooks.finalize_launch(launch)
            self._command = RunningCommand(
                launch,
                self._terms,
                environment,
                self._terminal,
                expects_hangup=self._hooks.expects_hangup,
                arch_mismatch=self._arch_mismatch,
            )
        except OSError as error:
            self._deadlines.begin_stop(time.monotonic(), LOST, f"{error.strerror}")
            return
        events.send_message(self._reports, started)
        self._hooks.watch_log(lambda span: events.send_message(self._reports, started.replace(log=span)))
        self._deadlines.record_start(time.monotonic())
        self._memory.start_polling(time.monotonic())
        if self._terms.publish:
            knows_port = any(b"%d" % port in word or b"SHOAL_PORT" in word for word in launch.arguments)
            self._ensure_worker_published(port).start_health_checks(port, knows_port=knows_port)

    def _perform_step(self, step: KeeperStep, command: RunningCommand) -> None:
        match step:
            case KeeperStep.WARN:
                if (number := getattr(signal, self._terms.warning_signal, None)) is not None:
                    command.stop_signals.warn_of_time_limit(
                        command.find_processes(), number, shell_only=self._terms.warns_shell
                    )
            case KeeperStep.WITHDRAW:
                self._withdraw_worker()
            case KeeperStep.COUNT_REQUESTS:
                self._deadlines.record_requests_in_flight(
                    self._worker.requests_in_flight(command.idle_seconds()) if self._worker else 0
                )
            case KeeperStep.TERMINATE:
                self._terminate_command(command)
            case KeeperStep.TERMINATE_SPARED | KeeperStep.END_SPARING:
                is_late = step is KeeperStep.END_SPARING
                command.stop_signals.terminate_spared(command.find_processes(), time.monotonic(), all_helpers=is_late)
            case KeeperStep.TERMINATE_OTHERS:
                command.stop_signals.terminate_unsignalled(command.find_processes(), self._deadlines.forwarded_signal)
                command.resume_processes()
            case KeeperStep.KILL:
                command.stop_signals.kill(command.find_processes(), time.monotonic())
            case KeeperStep.FINISH:
                command.pipes.flush()
                if command.containers.may_survive:
                    _warn_in_background(_CONTAINER_SURVIVES.format(node=self._launch.node_name)).join(_WARN_SECONDS)
        if (
            step in (KeeperStep.TERMINATE, KeeperStep.TERMINATE_SPARED, KeeperStep.END_SPARING)
            and command.stop_signals.spared_pids
        ):
            self._deadlines.record_spared_processes(time.monotonic())

    def _terminate_command(self, command: RunningCommand) -> None:
        if self._deadlines.left_processes and command.containers.is_only_engine_left(command.find_processes()):
            self._deadlines.left_processes = False
        if self._deadlines.left_processes and not self._hooks.is_detached:  # a log may be a job's result
            _warn_in_background(LEFTOVER_PROCESSES_WARNING).join(
                _WARN_SECONDS
            )  # the keeper may exit right after this step
        command.stop_signals.terminate(command.find_processes())
        command.resume_processes()

    def _withdraw_worker(self) -> None:
        if self._worker is not None:
            self._worker.withdraw()

    def _release_and_report_end(self) -> None:
        """Releases the claim now, so that the caller's next command finds it free. The agent may be slow to answer."""
        self._withdraw_worker()
        self._ports.release()
        end = self._build_end_report().replace(log=self._hooks.log_span())
        with contextlib.suppress(OSError):
            self._hooks.record_status(end)
        if released := self._release_claim():
            end = end.replace(
                peak_gpu_mb=released.get("peak_gpu_memory_mb"),
                strayed=stray_gpu_warning(released.get("stray_gpus") or ()),
            )
            if end.cause == CANCELLED and self._terms.is_on_demand:
                end = end.replace(reason=self._fetch_cancel_reason())
                if end.reason and self._worker is not None and self._worker.misconfiguration_message:  # a failed load
                    end = end.replace(cause=FAILED, reason=self._worker.misconfiguration_message)
        is_stored = self._try_store_end(end)
        if self._tmpdir:
            run_environment.remove_tmpdir(self._tmpdir)
        events.send_message(self._reports, end)
        # The parent may be gone. As long as this process lives, the next runner waits for the result.
        # An agent that is away would come back with the claim, and deny a replacement its GPUs for the whole lease.
        awaits_agent = released is None and self._hooks.is_detached and not self._deadlines.is_shutting_down
        give_up = time.monotonic() + _GIVE_UP_SECONDS
        while (awaits_agent or not is_stored) and time.monotonic() < give_up:
            if self._inbox.next_event(_RETRY_SECONDS)[1] == ForwardSignal(name="SIGTERM"):
                give_up = 0.0
            is_stored = is_stored or self._try_store_end(end)
            awaits_agent = awaits_agent and not self._claim.lost.is_set() and self._release_claim() is None

    def _fetch_cancel_reason(self) -> str:
        """Returns the node's reason for a cancel, such as `evicted for chat of ann`; "" if it does not tell."""
        with contextlib.suppress(ShoalError):
            answer = self._agent.call("claims", {"claim_id": self._claim.claim_id, "node": self._claim.node_id})
            return answer.get("stop", "").removeprefix("was ")
        return ""

    def _release_claim(self) -> Mapping[str, Any] | None:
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

    def _try_store_end(self, end: CopyEnded) -> bool:
        try:
            self._hooks.record_status(end)
            self._hooks.sync_to_disk()
        except OSError:
            return False
        return True

    def _build_end_report(self) -> CopyEnded:
        command, node, cause = self._command, self._launch.node_name, self._deadlines.cause
        if command is None:
            if cause == LOST:
                return end_with_error(
                    TryAgain(f"cannot start under the claim on {node}: {self._deadlines.problem}"), skip=True
                )
            return CopyEnded(code=SIGNAL_EXIT_BASE + signal.SIGTERM if cause else 0, cause=cause)
        end = CopyEnded(code=command.exit_code or 0)
        if cause == LOST:
            end = end_with_error(
                TryAgain(f"the claim on {node} was lost, so the command was ended: {self._deadlines.problem}")
            )
        elif cause:
            end = CopyEnded(
                code=TIMEOUT_EXIT_CODE if cause == TIMEOUT else end.code or SIGNAL_EXIT_BASE + signal.SIGTERM
            )
        elif self._tmpdir and os.path.exists(os.path.join(self._tmpdir, REQUEUE_MARKER_FILE.encode())):
            end = CopyEnded(code=end.code or 1)
        reason = self._deadlines.problem if cause == FAILED else ""
        end = end.replace(
            cause=cause, reason=reason, time_s=self._lease.time_s, left_processes=self._deadlines.left_processes
        )
        return end.replace(
            wall_ms=command.wall_ms,
            peak_mb=max(command.peak_mb, self._memory.peak_resident_mb),
            memory_warning=self._memory.overrun_warning(
                end.code if cause in ("", FAILED) else 0, node, time.monotonic()
            ),
        )

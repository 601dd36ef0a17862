"""The keeper: a forked process that holds a claim (a lease on resources) while any process of its command exists.

Theory of operation
-------------------

A claim and a command must begin and end together, although every process around them can die. So one small process
owns both. It adopts the claim, is the parent of the command and of all its orphans, and releases the claim only when
none of them is left. It has its own process group, so Ctrl-Z and other signals for the caller's group do not stop it.

    parent                  keeper
      | fork                  checks the machine, enters the directory, adopts the claim
      |<-- CopyReady          nothing has run yet, so the parent can wait for the other copies, or give up
      |--- StartCopy -->      records the start with its `KeeperHooks`, and only then forks the command
      |<-- CopyStarted
      |--- ForwardSignal, EndCopy -->
      |<-- CopyEnded          exactly once, after the last process has ended and the claim is released

The keeper has one loop. Its threads only wait for the parent's messages, for signals and for the agent's renewals, and
post them to the loop's inbox. Each iteration reports the new facts to `CommandDeadlines`, and performs the steps that
are due. `CommandDeadlines` makes all decisions about time, and `StopSignals` decides which processes a step reaches.
`MemoryMonitor` has its own schedule.

A *copy* is one rank of a job, and each copy has its own keeper. The parent controls a keeper through `KeeperProcess`.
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

# The signal that cancels a detached job. It goes straight to the job's keeper process, whose parent may have exited.
CANCEL_SIGNAL = signal.SIGUSR1
# Limits in seconds for one answer of the agent, and for the adoption of the claim.
_AGENT_TIMEOUT_SECONDS, _SETUP_TIMEOUT_SECONDS = 5.0, 15.0
# Seconds between two tries to note an end or to release a claim, and the limit of all tries.
_RETRY_SECONDS, _GIVE_UP_SECONDS = 1.0, 7 * 86400.0
# Maximum number of seconds to wait for a warning to be written, so that a blocked stderr cannot hold up a job's stop.
_WARNING_TIMEOUT_SECONDS = 0.2
# Matches the cgroup of a process in a login session, a desktop terminal or a tmux pane.
_LOGIN_CGROUP_PATTERN = rb"/user\.slice/.*\.scope\n"
_CONTAINER_SURVIVES_WARNING = "the job's container may still run on {node}; look for it with `docker ps` or `podman ps`"


class KeeperHooks(ABC):
    """Adapts the keeper (the process that runs a job's command) to a local, remote or queued job.

    `shoal exec`, its relay on another node and the job queue's runner each have a subclass. The methods are called in
    the keeper process.
    """

    is_detached: bool = False
    """True if a started command keeps running when the process that forked its keeper exits."""
    expects_hangup: bool = False
    """True if a shutdown may send SIGHUP, which the command must ignore so that it can save its work."""

    @abstractmethod
    def set_up_process(self) -> tuple[int, bool]:
        """Sets up this process's standard streams and process group.

        Returns the process group that owns the terminal, and whether the command should take the terminal at once.
        """

    def finalize_launch(self, launch: CopyLaunch) -> CopyLaunch:
        """Returns the launch description to execute. A subclass can change it here, just before the command starts."""
        return launch

    def record_status(self, status: CopyStarted | CopyEnded) -> None:  # noqa: B027 - optional
        """Stores that the command is about to start, or that it has ended.

        If this raises OSError for a start, the command is not started. If it does for an end, the call is retried.
        """

    def log_span(self) -> LogSpan | None:  # noqa: B027 - optional
        """Returns the byte range of the log written since this method's first call, or None if the job has no log."""

    def watch_log(self, on_moved: Callable[[LogSpan], object]) -> None:  # noqa: B027 - optional
        """Watches the command's log. Calls `on_moved` in another thread if the output's start offset changes."""

    def sync_to_disk(self) -> None:  # noqa: B027 - optional
        """Flushes the command's stored result to disk, so that it survives a crash of the machine."""


class KeeperProcess:
    """Forks a keeper. `report_pipe`: the descriptor of its messages, which the caller reads and closes."""

    def __init__(self, launch: CopyLaunch, terms: JobTerms, inherited: Variables, hooks: KeeperHooks) -> None:
        processes.become_subreaper()  # those of a keeper that is killed
        orders, self._request_pipe = os.pipe()
        reports, reporting = os.pipe()
        forks.close_fd_in_children(self._request_pipe)
        self.report_pipe: int = forks.close_fd_in_children(reports)
        self.pid: int = os.fork()
        if self.pid == 0:
            _run_keeper_and_exit(
                _KeeperLoop(launch, terms, inherited, hooks, reporting), orders, reporting, launch.node_name
            )
        events.close_descriptors(orders, reporting)

    def send(self, message: JobMessage) -> None:
        events.send_message(self._request_pipe, message)

    def close(self) -> None:
        """Waits for the keeper's end."""
        events.close_descriptors(self._request_pipe)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


def _run_keeper_and_exit(keeper: _KeeperLoop, request_fd: int, report_fd: int, node_name: str) -> NoReturn:
    """Runs the job in the forked child, reports any error, and exits, so that the parent's code never resumes here."""
    try:
        signal.set_wakeup_fd(-1)  # the inherited wakeup descriptor is the parent's, and is closed in this child
        snapshot_source_later()
        keeper.run(request_fd)
    except ShoalError as error:
        events.send_message(report_fd, end_with_error(error, skip=not isinstance(error, Refused)))
    except Exception as error:  # noqa: BLE001 - reported to the user
        events.send_message(report_fd, end_with_error(Internal(f"cannot run the command on {node_name}: {error}")))
    finally:
        os._exit(0)


def _print_to_job_stderr(text: str) -> None:
    """Prints a line to the job's standard error, which is also this process's standard error."""
    with contextlib.suppress(OSError):
        os.write(2, f"shoal: {text}\n".encode())


def _warn_in_background(text: str) -> threading.Thread:
    """Writes a warning in a thread, because the job's standard error may be a full pipe."""
    return start_daemon_thread(lambda: _print_to_job_stderr(f"warning: {text}"))


def _should_delay_shutdown(terms: JobTerms, hooks: KeeperHooks) -> bool:
    """Returns True if a shutdown of the node should wait for this job to stop.

    That holds for detached jobs, and for jobs in a login session. It does not hold for a server, which should serve
    until the last moment, or for an attached job inside a systemd service, which has its own stop procedure.
    """
    if terms.publish:
        return False
    return hooks.is_detached or re.search(_LOGIN_CGROUP_PATTERN, processes.read_proc_file("self", "cgroup")) is not None


class _ParentGone(JobMessage):
    pass


class _KeeperAgentClient(JobClient):
    """An agent client that verifies, before it opens each stream, that the agent still has the claim's node id.

    If the id has changed, the client calls `on_agent_replaced` and raises Unreachable.
    """

    def __init__(self, launch: CopyLaunch, on_agent_replaced: Callable[[], None], *, delays_shutdown: bool) -> None:
        super().__init__(launch.socket, _AGENT_TIMEOUT_SECONDS)
        self._node_id, self._on_agent_replaced, self._delays_shutdown = (
            launch.claim["node"],
            on_agent_replaced,
            delays_shutdown,
        )

    def _open_stream(self, call: str, args: Mapping[str, Any], timeout: float) -> ClientStream:
        deadline = time.monotonic() + timeout
        hello = self.call("hello", {}, timeout)
        if hello["node_id"] != self._node_id:
            self._on_agent_replaced()
            raise Unreachable("the agent has another id")
        # Ask the agent to delay a shutdown for this job. Agents support that from release 0.12 on.
        if call == "keep" and self._delays_shutdown and "shutting_down" in hello["calls"]:
            args = {**args, "shutdown": True}
        return super()._open_stream(call, args, max(0.01, deadline - time.monotonic()))


class _KeeperLoop:
    """The main loop of the keeper process: it adopts a job's claim, runs the command, and reports how that ended."""

    def __init__(
        self, launch: CopyLaunch, terms: JobTerms, inherited: Variables, hooks: KeeperHooks, reports: int
    ) -> None:
        self._launch, self._terms, self._inherited_variables, self._hooks, self._report_fd = (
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
        self._claim = Claim(launch.claim, node_id=launch.claim["node"], expires_s=_SETUP_TIMEOUT_SECONDS)
        self._lease = Lease([self._claim], threading.Event(), handover=launch.handover, changed=self._wake_loop)
        self._command: RunningCommand | None = None
        self._worker: PublishedWorker | None = None
        self._deadlines = CommandDeadlines(terms, time.monotonic(), is_detached=hooks.is_detached)
        self._ports = JobPorts(launch)
        self._has_reported_ready = self._has_warned_of_stray_gpus = self._is_agent_replaced = False
        self._setup_warning, self._tmpdir = "", b""
        self._memory = MemoryMonitor(launch.claim.get("memory_mb", 0), is_server=bool(terms.publish))

    def run(self, orders: int) -> None:
        """Reports the end after the last process has ended and the claim is released."""
        if (problem := self._check_node_identity()) is not None:
            events.send_message(self._report_fd, problem)
            return
        if self._terms.publish:
            self._ports.hold_port(self._terms.port)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        with self._exit_if_files_hang():
            self._setup_warning = run_environment.enter_job_environment(self._launch, self._terms)
            self._arch_mismatch = executables.architecture_mismatch(self._launch, self._inherited_variables)
            may_skip = self._arch_mismatch and self._terms.skips_foreign
            # The node's own Python cannot stand in for that of a virtual environment.
            if may_skip and (
                self._terms.needs_venv
                or not executables.has_runnable_alternative_on_path(self._launch, self._inherited_variables)
            ):
                events.send_message(
                    self._report_fd, end_with_error(Refused(self._arch_mismatch)).replace(is_foreign=True)
                )
                return
            self._terminal_use = self._hooks.set_up_process()
        processes.become_subreaper()
        with self._inbox.capture_signals((*events.TERMINATING_SIGNALS, "SIGCHLD")):
            start_daemon_thread(lambda: self._read_parent_messages(orders))
            start_daemon_thread(lambda: self._agent.keep_renewing(self._lease))
            while not self._run_iteration():
                pass
            self._release_and_report_end()

    @contextlib.contextmanager
    def _exit_if_files_hang(self) -> Generator[None]:
        """Reports an error and exits this process if the `with` block takes too long.

        Without this timeout, a node with a hung network mount would keep accepting tasks that never start.
        """

        def exit_after_timeout() -> None:
            if not block_finished.wait(_SETUP_TIMEOUT_SECONDS):
                message = (
                    f"the working directory, virtual environment or log does not answer on {self._launch.node_name}"
                )
                events.send_message(self._report_fd, end_with_error(TryAgain(message), skip=True))
                os._exit(0)

        block_finished = threading.Event()
        timer_thread = start_daemon_thread(exit_after_timeout)
        try:
            yield
        finally:
            block_finished.set()
            timer_thread.join()

    def _check_node_identity(self) -> CopyEnded | None:
        """Two machines can have one name, and the agent of the wrong one would forward each renewal."""
        node = self._launch.node_name
        try:
            if (status := self._agent.call("status", {}, _SETUP_TIMEOUT_SECONDS))["node_id"] == self._claim.node_id:
                self._ports = JobPorts(self._launch, status.get("job_ports", JOB_PORTS))
                return None
        except ShoalError as error:
            return end_with_error(TryAgain(f"cannot take over the claim on {node}: {error.message}"), skip=True)
        return end_with_error(TryAgain(f"ssh to {node} leads to another machine"), skip=True).replace(is_elsewhere=True)

    def _handle_agent_replaced(self) -> None:
        """The new agent knows nothing of the claim, and holds its grants back only until the command is dead."""
        self._is_agent_replaced, self._lease.notice_seconds = True, 0.0
        self._lease.lose("its agent has come back without its state")

    def _wake_loop(self) -> None:
        self._inbox.post(None, None)

    def _read_parent_messages(self, request_fd: int) -> None:
        for message in events.read_messages(request_fd):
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
        if lease.stray_gpus and not self._has_warned_of_stray_gpus:
            self._has_warned_of_stray_gpus = True
            _warn_in_background(stray_gpu_warning(lease.stray_gpus))
        if lease.is_cancelled:
            deadlines.begin_stop(now, CANCELLED)
        if lease.shutdown:
            deadlines.record_shutdown(now, why := f"{self._launch.node_name} is shutting down")
            if lease.shutdown == "kill":
                deadlines.record_claim_lost(now, why, notice_s=0.0)
        if self._claim.lost.is_set():
            deadlines.record_claim_lost(now, f"{self._claim.lost_reason}", lease.notice_seconds)
        elif lease.is_renewed and not (self._has_reported_ready or deadlines.is_ending):
            self._has_reported_ready = True
            port = self._ports.find_free_port(1) if self._launch.cluster_host else 0
            events.send_message(self._report_fd, CopyReady(master_port=port, warning=self._setup_warning))
            if self._terms.publish:
                self._ensure_worker_published(self._ports.held_port)

    def _ensure_worker_published(self, port: int) -> PublishedWorker:
        if self._worker is None:
            self._worker = PublishedWorker(
                self._agent, self._terms.replace(port=port), self._claim.claim_id, self._wake_loop, _print_to_job_stderr
            )
        return self._worker

    def _poll_command(self, command: RunningCommand) -> None:
        for suspension in command.reap_children():
            events.send_message(self._report_fd, suspension)
        if command.exit_code is not None:
            self._deadlines.record_exit(time.monotonic(), command.exit_code)
        if command.has_fully_exited():
            self._deadlines.record_all_exited(time.monotonic())

    def _handle_message(self, message: JobMessage | None, now: float, *, is_from_parent: bool) -> None:
        """Acts on a request from the parent process, or on a signal that this process has received.

        A signal arrives as `ForwardSignal`, and is normally passed on to the command. But a signal that is sent
        directly to the keeper of a detached job stops that job.
        """
        deadlines = self._deadlines
        match message:
            case StartCopy() if not deadlines.is_ending and self._command is None:
                self._start_command(message)
            case ForwardSignal(name="SIGCHLD"):
                pass  # SIGCHLD only wakes the main loop, which reaps the children in every iteration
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
        network = run_environment.network_variables(launch, self._inherited_variables, port, order.master_port)
        if self._terms.publish:
            launch = launch.with_port(network[b"SHOAL_PORT"])
        try:
            environment = launch.build_environment(self._inherited_variables) | network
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
                self._terminal_use,
                expects_hangup=self._hooks.expects_hangup,
                arch_mismatch=self._arch_mismatch,
            )
        except OSError as error:
            self._deadlines.begin_stop(time.monotonic(), LOST, f"{error.strerror}")
            return
        events.send_message(self._report_fd, started)
        self._hooks.watch_log(lambda span: events.send_message(self._report_fd, started.replace(log=span)))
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
                    _warn_in_background(_CONTAINER_SURVIVES_WARNING.format(node=self._launch.node_name)).join(
                        _WARNING_TIMEOUT_SECONDS
                    )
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
                _WARNING_TIMEOUT_SECONDS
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
        events.send_message(self._report_fd, end)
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
        """Asks the agent why the claim was cancelled. Returns a text such as "evicted for chat of ann", or ""."""
        with contextlib.suppress(ShoalError):
            answer = self._agent.call("claims", {"claim_id": self._claim.claim_id, "node": self._claim.node_id})
            return answer.get("stop", "").removeprefix("was ")
        return ""

    def _release_claim(self) -> Mapping[str, Any] | None:
        """Releases the claim. Returns the agent's usage figures (possibly empty), or None if a retry is needed."""
        if self._is_agent_replaced:
            return {}
        arguments = {"claim_id": self._claim.claim_id, "node": self._claim.node_id, "fence": self._claim.fence}
        try:
            return self._agent.call("release", arguments)
        except (Unreachable, TryAgain):
            return None
        except ShoalError:  # do not retry after other errors; the claim expires when its lease runs out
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

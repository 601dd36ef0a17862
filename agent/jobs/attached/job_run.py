"""Runs the copies of a command under their claims, and forwards this process's signals to them.

A run has two phases. Until the `StartBarrier` opens, the copies log in and adopt their claims, and any fault or signal
aborts the run before a command has started. After that, the first copy that fails stops the others, and its exit code
becomes the job's.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from ...errors import ShoalError
from ..lifecycle.ports import JobPorts
from ..model.keeper_messages import (
    SIGNAL_EXIT_BASE,
    CopyEnded,
    CopyReady,
    CopySuspended,
    ForwardSignal,
    StartBarrier,
    StartCommandRequest,
    StopCommandRequest,
    exit_report_for_error,
)
from ..model.plain import JobMessage
from ..model.spec import ClaimRow, CopyLaunch, JobSpec
from ..system import events
from ..system.events import EventQueue
from .local_copy import JobStreams, LocalCopy, LocalExecHooks

if TYPE_CHECKING:
    from ..sending.home_side import Fetch


class JobCopy(Protocol):
    """One copy of a job, on this node or another. It posts events, such as its exit, to the job's event queue."""

    @property
    def fetch(self) -> Fetch | None: ...
    def send(self, message: JobMessage) -> None: ...
    def close(self) -> None: ...


CopyFactory = Callable[[JobSpec, CopyLaunch, ClaimRow, EventQueue, int], JobCopy]

# Maximum number of ssh logins in progress. By default, sshd starts to drop connections when 10 are unauthenticated.
_MAX_CONCURRENT_LOGINS = 8


def copy_factory(streams: JobStreams) -> CopyFactory:
    """Returns a function that creates each copy of a job, on this node or another, connected to these streams.

    Only rank 0 gets the standard input.
    """

    def make_copy(spec: JobSpec, launch: CopyLaunch, claim: ClaimRow, inbox: EventQueue, rank: int) -> JobCopy:
        copy_streams = streams.replace(input=None) if rank else streams
        is_only_copy = spec.request.get("copies", 1) == 1
        if _is_claim_on_this_node(claim) and spec.files is None:
            hooks = LocalExecHooks(copy_streams, is_only_copy=is_only_copy)
            return LocalCopy(launch, spec.terms, spec.variables, inbox, hooks)
        from .remote_copy import RemoteCopy

        return RemoteCopy(spec, launch, claim, inbox, streams=copy_streams, is_only_copy=is_only_copy)

    return make_copy


def _is_claim_on_this_node(claim: ClaimRow) -> bool:
    return claim["node_id"] == claim["holder"]


class JobRun:
    """One try to run a job's copies under claims that have been granted.

    Attributes:
        ends: the exit report of each copy by rank, in the order of their exits. It omits the copies that exited after
            another copy had failed, or after a signal had aborted the start.
        exit_code: the exit code of the first copy that failed, or that of an aborting signal or a timeout, or 0.
        has_started: True if the copies were told to start their commands.
    """

    def __init__(self, spec: JobSpec, claims: Sequence[ClaimRow], handover: str, make_copy: CopyFactory) -> None:
        self._spec = spec
        self._make_copy = make_copy
        self._launches = [spec.build_launch(claims, rank, handover) for rank in range(len(claims))]
        self._inbox = EventQueue()
        self._ranks: dict[object, int] = {}
        self._copies: list[JobCopy] = []
        self._running: list[JobCopy] = []
        self._barrier = StartBarrier(len(claims))
        self._has_stop_begun = False
        self.claims: Sequence[ClaimRow] = claims
        self.ends: dict[int, CopyEnded] = {}
        self.exit_code: int = 0
        self.has_started: bool = False

    @property
    def fetches(self) -> list[Fetch]:
        """The outcome of `--fetch` for each copy whose command has run."""
        return [copy.fetch for copy in self._copies if copy.fetch is not None]

    def run(self, *, warn: Callable[[str], None], on_started: Callable[[], None]) -> None:
        """Starts the job's command on all its nodes, and returns when it has exited on all of them.

        `on_started` is called once every node has taken over its reserved resources, and has been told to start the
        command. `warn` is called with each warning from a node.
        """
        try:
            with self._inbox.capture_signals(events.FORWARDED_SIGNALS):
                if self._create_job_copies_and_wait_until_ready():
                    self._start_all_job_copies(warn)
                    on_started()
                while self._running:
                    self._handle_message(*self._inbox.next_event())
        finally:
            self._close_job_copies_and_record_lost_output()

    def _create_job_copies_and_wait_until_ready(self) -> bool:
        """Sets up each copy of the job on its node, and waits until all are ready to start the command.

        Returns False if a copy has failed, or a signal has aborted the start.
        """
        # Create the job's local copies before the remote ones. A local copy forks a process, which would inherit ssh's
        # pipes if another thread were just starting ssh for a remote copy.
        ranks = sorted(range(len(self.claims)), key=lambda rank: not _is_claim_on_this_node(self.claims[rank]))
        while not self._barrier.is_open and not self._has_stop_begun:
            # Set up further copies only as earlier ones become ready, which limits the number of concurrent ssh logins.
            for rank in ranks[len(self._copies) : self._barrier.ready_count + _MAX_CONCURRENT_LOGINS]:
                copy = self._make_copy(self._spec, self._launches[rank], self.claims[rank], self._inbox, rank)
                self._ranks[copy] = rank
                self._copies.append(copy)
                self._running.append(copy)
            source, message = self._inbox.next_event()
            if isinstance(message, CopyReady):
                self._barrier.mark_ready(self._ranks[source], message)
            elif isinstance(message, CopyEnded):
                self._handle_message(source, message)
            elif isinstance(message, ForwardSignal) and message.name in events.TERMINATING_SIGNALS:
                self._stop_all_job_copies(SIGNAL_EXIT_BASE + signal.Signals[message.name])
        return not self._has_stop_begun

    def _start_all_job_copies(self, warn: Callable[[str], None]) -> None:
        """Shows the nodes' warnings, and tells all copies to start their commands."""
        for warning in self._barrier.warnings:
            warn(warning)
        port = self._barrier.master_port or next(JobPorts(self._launches[0]).candidate_ports(1))
        self._send_to_copies(StartCommandRequest(master_port=port))
        self.has_started = True

    def _handle_message(self, source: object, message: JobMessage | None) -> None:
        """Handles one event of a running job: a signal to forward, or a copy that was suspended or has exited."""
        if isinstance(message, ForwardSignal):
            self._send_to_copies(message)
        elif isinstance(message, CopySuspended) and not self._has_stop_begun:
            # Every copy of the job reports a Ctrl-Z. React only to the first copy, so this process suspends just once.
            if source is self._running[0]:
                self._suspend_self(signal.Signals[message.name], whole_job=message.whole_job)
        elif isinstance(message, CopyEnded):
            self._running = [copy for copy in self._running if copy is not source]
            if not self._has_stop_begun:
                self.ends[self._ranks[source]] = message
            if message.code:
                self._stop_all_job_copies(message.code)

    def _send_to_copies(self, message: JobMessage) -> None:
        for copy in self._running:
            copy.send(message)

    def _stop_all_job_copies(self, exit_code: int) -> None:
        """Tells all running copies to stop, and sets the job's exit code. Only the first call has an effect."""
        if not self._has_stop_begun:
            self._has_stop_begun = True
            self.exit_code = exit_code
            self._send_to_copies(StopCommandRequest())

    def _suspend_self(self, signal_number: signal.Signals, *, whole_job: bool) -> None:
        """Suspends this process because its command was suspended, so that the shell shows its prompt.

        Returns after `fg`.
        """
        from .link import CallerSuspended

        self._send_to_copies(CallerSuspended(is_suspended=True))
        handler = signal.signal(signal_number, signal.SIG_DFL)
        os.kill(0 if whole_job else os.getpid(), signal_number)
        signal.signal(signal_number, handler)
        # Resume the command here, and do not wait for a SIGCONT to forward. If this process has no shell that could
        # resume it, the kernel ignores the SIGTSTP above, and no SIGCONT ever arrives.
        if signal_number == signal.SIGTSTP:
            self._send_to_copies(ForwardSignal(name="SIGCONT"))

    def _close_job_copies_and_record_lost_output(self) -> None:
        """Closes all copies of the job, local ones last. A copy that lost some of its output is recorded as failed."""
        for copy in reversed(self._copies):
            rank = self._ranks[copy]
            try:
                copy.close()
            except ShoalError as error:
                if rank in self.ends and self.ends[rank].problem is None:
                    self.ends[rank] = exit_report_for_error(error)
                    self.exit_code = self.exit_code or error.exit_code

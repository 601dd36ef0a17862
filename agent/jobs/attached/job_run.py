"""Runs the copies of a command under their claims, and passes this process's signals on to them.

A try has two phases. Until the `StartBarrier` opens, the copies log in and adopt their claims, and any fault or signal
ends the try with nothing run. After it, the first copy that fails ends the others, and gives the exit code.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable, Sequence
from typing import Protocol

from ...errors import ShoalError
from ..lifecycle.ports import JobPorts
from ..model.keeper_messages import (
    SIGNAL_EXIT_BASE,
    TIMEOUT,
    TIMEOUT_EXIT_CODE,
    CopyEnded,
    CopyReady,
    CopySuspended,
    EndCopy,
    ForwardSignal,
    StartBarrier,
    StartCopy,
    end_with_error,
)
from ..model.plain import JobMessage
from ..model.spec import ClaimRow, CopyLaunch, JobSpec
from ..system import events
from ..system.events import EventQueue
from .local_copy import JobStreams, LocalCopy, LocalExecHooks


class JobCopy(Protocol):
    """One copy of a command. It posts its keeper's messages, with itself as the source."""

    def send(self, message: JobMessage) -> None: ...
    def close(self) -> None: ...


CopyFactory = Callable[[JobSpec, CopyLaunch, ClaimRow, EventQueue, int], JobCopy]

# Limit of logins at a time. By default, sshd begins to drop connections at 10 that are not yet authenticated.
_LOGINS = 8
# Seconds after the time limit at which this process ends a copy. Only a keeper of release 0.2 has not done so by then.
_LATE_SECONDS = 1.0


def copy_factory(streams: JobStreams) -> CopyFactory:
    """Returns the maker of copies that have these streams. Only copy 0 gets the input."""

    def make(spec: JobSpec, launch: CopyLaunch, claim: ClaimRow, inbox: EventQueue, rank: int) -> JobCopy:
        own, is_alone = streams.replace(input=None) if rank else streams, spec.request.get("copies", 1) == 1
        if _is_local(claim):
            return LocalCopy(launch, spec.terms, spec.variables, inbox, LocalExecHooks(own, is_only_copy=is_alone))
        from .remote_copy import RemoteCopy

        return RemoteCopy(spec, launch, claim, inbox, streams=own, is_only_copy=is_alone)

    return make


def _is_local(claim: ClaimRow) -> bool:
    return claim["node_id"] == claim["holder"]


class JobRun:
    """One try to run a job under `claims`.

    Afterwards, `ends` has the end of each copy that ended by itself, by rank and in the order of time. `exit_code` is
    the exit code: that of the first copy that failed. `has_started`: the try was not in vain.
    """

    def __init__(self, spec: JobSpec, claims: Sequence[ClaimRow], handover: str, make_copy: CopyFactory) -> None:
        self._spec, self._make_copy = spec, make_copy
        self._launches = [spec.build_launch(claims, rank, handover) for rank in range(len(claims))]
        self._inbox = EventQueue()
        self._ranks: dict[object, int] = {}
        self._copies: list[JobCopy] = []
        self._running: list[JobCopy] = []
        self._barrier = StartBarrier(len(claims))
        self._is_ending = False
        self.claims: Sequence[ClaimRow] = claims
        self.ends: dict[int, CopyEnded] = {}
        self.exit_code: int = 0
        self.has_started: bool = False
        self.hit_time_limit: bool = False
        """The time limit was reached by this process's clock."""

    def run(self, *, warn: Callable[[str], None], on_started: Callable[[], None]) -> None:
        """Returns when every copy has ended. `on_started` is called once the copies hold their claims themselves."""
        time_up = math.inf
        try:
            with self._inbox.capture_signals(events.FORWARDED_SIGNALS):
                if self._prepare_copies():
                    self._start_copies(warn)
                    # A node that tells its `time_s` keeps the limit itself, and may extend it.
                    if not all(claim.get("time_s") for claim in self.claims):
                        time_up = time.monotonic() + (self._spec.terms.time_s or math.inf) + _LATE_SECONDS
                    on_started()
                while self._running:
                    self._handle_message(*self._inbox.next_event(time_up - time.monotonic()))
                    if time.monotonic() >= time_up and self._running:
                        time_up, self.hit_time_limit = math.inf, not self._is_ending
                        self._send_to_copies(EndCopy(cause=TIMEOUT))
        finally:
            self._close_copies()
        if self.hit_time_limit and not any(end.cause for end in self.ends.values()):
            self.exit_code = TIMEOUT_EXIT_CODE

    def _prepare_copies(self) -> bool:
        """Makes the copies. Returns True when all are ready, and False if one fails or a signal ends the wait."""
        # Local copies come first: a keeper that is forked while a thread starts ssh would inherit that thread's pipes.
        order = sorted(range(len(self.claims)), key=lambda rank: not _is_local(self.claims[rank]))
        while not self._barrier.is_open and not self._is_ending:
            for rank in order[len(self._copies) : self._barrier.ready_count + _LOGINS]:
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
                self._end_copies(SIGNAL_EXIT_BASE + signal.Signals[message.name])
        return not self._is_ending

    def _start_copies(self, warn: Callable[[str], None]) -> None:
        for warning in self._barrier.warnings:
            warn(warning)
        port = self._barrier.master_port or next(JobPorts(self._launches[0]).candidate_ports(1))
        self._send_to_copies(StartCopy(measure=bool(self._spec.name), master_port=port))
        self.has_started = True

    def _handle_message(self, source: object, message: JobMessage | None) -> None:
        if isinstance(message, ForwardSignal):
            self._send_to_copies(message)
        elif isinstance(message, CopySuspended) and not self._is_ending:
            # Ctrl-Z stops every copy, but must stop this process only once.
            if source is self._running[0]:
                self._suspend_self(signal.Signals[message.name], whole_job=message.whole_job)
        elif isinstance(message, CopyEnded):
            self._running = [copy for copy in self._running if copy is not source]
            if not self._is_ending:
                self.ends[self._ranks[source]] = message
            if message.code:
                self._end_copies(message.code)

    def _send_to_copies(self, message: JobMessage) -> None:
        for copy in self._running:
            copy.send(message)

    def _end_copies(self, code: int) -> None:
        if not self._is_ending:
            self._is_ending, self.exit_code = True, code
            self._send_to_copies(EndCopy())

    def _suspend_self(self, number: signal.Signals, *, whole_job: bool) -> None:
        """Stops this process as its command has stopped, so that the shell shows its prompt. Returns after `fg`."""
        from .link import CallerSuspended

        self._send_to_copies(CallerSuspended(is_suspended=True))
        handler = signal.signal(number, signal.SIG_DFL)
        os.kill(0 if whole_job else os.getpid(), number)
        signal.signal(number, handler)
        # Without a shell that could continue it, the kernel does not stop this process, and no SIGCONT comes.
        if number == signal.SIGTSTP:
            self._send_to_copies(ForwardSignal(name="SIGCONT"))

    def _close_copies(self) -> None:
        for copy in reversed(self._copies):
            rank = self._ranks[copy]
            try:
                copy.close()
            except ShoalError as error:
                if rank in self.ends and self.ends[rank].problem is None:
                    self.ends[rank] = end_with_error(error)
                    self.exit_code = self.exit_code or error.exit_code

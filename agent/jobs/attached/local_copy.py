"""Runs one copy of a foreground job on this node, under a keeper process that stops the command if its parent dies."""

from __future__ import annotations

import os
import sys

from ...errors import TryAgain
from ..keeper.process import KeeperHooks, KeeperProcess
from ..model.keeper_messages import CopyEnded, exit_report_for_error
from ..model.plain import JobMessage, PlainValue
from ..model.spec import CopyLaunch, JobTerms, Variables
from ..system import events, processes, terminal
from ..system.events import EventQueue, start_daemon_thread


class JobStreams(PlainValue):
    """The file descriptors for a command's stdin, stdout and stderr. If `input` is None, stdin is /dev/null."""

    input: int | None = 0
    output: int = 1
    errors: int = 2

    def output_descriptor(self, stream: int) -> int:
        return self.output if stream == 1 else self.errors


STANDARD_STREAMS = JobStreams()


class LocalExecHooks(KeeperHooks):
    """Sets up a keeper process on the node where `shoal exec` runs.

    The command may take the terminal only if the job has no other copies (`is_only_copy`).
    """

    def __init__(self, streams: JobStreams, *, is_only_copy: bool) -> None:
        self._streams = streams
        self._caller_group = os.getpgrp()
        is_leader = self._caller_group == os.getpid()
        self._takes_terminal = is_only_copy and is_leader and streams == STANDARD_STREAMS and terminal.is_interactive()

    def set_up_process(self) -> tuple[int, bool]:
        os.setpgid(0, 0)
        streams = self._streams
        os.dup2(os.open(os.devnull, os.O_RDONLY) if streams.input is None else streams.input, 0)
        os.dup2(streams.output, 1)
        os.dup2(streams.errors, 2)
        return self._caller_group, self._takes_terminal


class LocalCopy:
    """A copy of a job on this node. It forks a keeper process, and posts the keeper's reports to the queue `inbox`."""

    fetch: None = None

    def __init__(
        self, launch: CopyLaunch, terms: JobTerms, inherited: Variables, inbox: EventQueue, hooks: KeeperHooks
    ) -> None:
        self._node = launch.node_name
        self._claim_id = launch.claim["claim_id"]
        self._was_killed = False
        loop = None
        if launch.entry_id:
            from ..keeper.entering import EnteringLoop as loop  # noqa: N813 - few commands need this module
        self._keeper = KeeperProcess(launch, terms, inherited, hooks, loop)
        start_daemon_thread(lambda: self._forward_keeper_reports(inbox))

    def _forward_keeper_reports(self, inbox: EventQueue) -> None:
        for message in events.read_messages(self._keeper.report_pipe):
            inbox.post(self, message)
            if isinstance(message, CopyEnded):
                break
        else:  # The pipe was closed without an exit report, so the keeper was killed.
            self._was_killed = True
            inbox.post(
                self, exit_report_for_error(TryAgain(f"the process that held the claim on {self._node} was killed"))
            )
        events.close_descriptors(self._keeper.report_pipe)

    def send(self, message: JobMessage) -> None:
        self._keeper.send(message)

    def close(self) -> None:
        """Waits for the keeper process. If the keeper was killed, kills the command's remaining processes.

        Close the job's other copies first, because this may kill all orphaned descendants of this process.
        """
        self._keeper.close()
        if self._was_killed:
            processes.kill_orphans()
            # Outside Linux, the orphans become children of process 1, so find them by their claim instead.
            if sys.platform != "linux":
                processes.kill_job_processes_for_claim(self._claim_id)

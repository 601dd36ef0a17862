"""A copy of the command on this node: a keeper that ends its command when this process is gone."""

from __future__ import annotations

import os
import sys

from ...errors import TryAgain
from ..keeper.process import KeeperHooks, KeeperProcess
from ..model.keeper_messages import CopyEnded, end_with_error
from ..model.plain import JobMessage, PlainValue
from ..model.spec import CopyLaunch, JobTerms, Variables
from ..system import events, processes, terminal
from ..system.events import EventQueue, start_daemon_thread


class JobStreams(PlainValue):
    """The descriptors that a command gets as its standard streams. Without `input`, it reads nothing."""

    input: int | None = 0
    output: int = 1
    errors: int = 2

    def output_descriptor(self, stream: int) -> int:
        return self.output if stream == 1 else self.errors


STANDARD_STREAMS = JobStreams()


class LocalExecHooks(KeeperHooks):
    """A keeper beside its caller. `is_only_copy`: there is no other copy, so it may have the terminal."""

    def __init__(self, streams: JobStreams, *, is_only_copy: bool) -> None:
        self._streams, self._caller = streams, os.getpgrp()
        is_leader = self._caller == os.getpid()
        self._foreground = is_only_copy and is_leader and streams == STANDARD_STREAMS and terminal.is_interactive()

    def set_up_process(self) -> tuple[int, bool]:
        os.setpgid(0, 0)
        streams = self._streams
        os.dup2(os.open(os.devnull, os.O_RDONLY) if streams.input is None else streams.input, 0)
        os.dup2(streams.output, 1)
        os.dup2(streams.errors, 2)
        return self._caller, self._foreground


class LocalCopy:
    """Posts the keeper's messages to `inbox`, with itself as the source."""

    def __init__(
        self, launch: CopyLaunch, terms: JobTerms, inherited: Variables, inbox: EventQueue, hooks: KeeperHooks
    ) -> None:
        self._node, self._claim_id, self._was_killed = launch.node_name, launch.claim["claim_id"], False
        self._keeper = KeeperProcess(launch, terms, inherited, hooks)
        start_daemon_thread(lambda: self._forward_keeper_reports(inbox))

    def _forward_keeper_reports(self, inbox: EventQueue) -> None:
        for message in events.read_messages(self._keeper.report_pipe):
            inbox.post(self, message)
            if isinstance(message, CopyEnded):
                break
        else:
            self._was_killed = True
            inbox.post(self, end_with_error(TryAgain(f"the process that held the claim on {self._node} was killed")))
        events.close_descriptors(self._keeper.report_pipe)

    def send(self, message: JobMessage) -> None:
        self._keeper.send(message)

    def close(self) -> None:
        """Waits for the keeper. If it was killed, kills what is left of the command; close other copies before."""
        self._keeper.close()
        if self._was_killed:
            processes.kill_orphans()
            if sys.platform != "linux":  # the orphans have gone to process 1
                processes.kill_under_claim(self._claim_id)

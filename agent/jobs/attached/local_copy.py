"""A copy of the command on this node: a keeper that ends its command when this process is gone."""

from __future__ import annotations

import os
import sys

from ...errors import TryAgain
from ..keeper.process import KeeperProcess, KeeperSite
from ..model.keeper_messages import CopyEnded, failed
from ..model.plain import JobMessage, Plain
from ..model.spec import JobTerms, Launch, Variables
from ..system import events, processes, terminal
from ..system.events import Events, in_thread


class JobStreams(Plain):
    """The descriptors that a command gets as its standard streams. Without `input`, it reads nothing."""

    input: int | None = 0
    output: int = 1
    errors: int = 2

    def descriptor(self, stream: int) -> int:
        return self.output if stream == 1 else self.errors


STANDARD = JobStreams()


class CallersSite(KeeperSite):
    """A keeper beside its caller. `is_alone`: there is no other copy, so it may have the terminal."""

    def __init__(self, streams: JobStreams, *, is_alone: bool) -> None:
        self._streams, self._caller = streams, os.getpgrp()
        is_leader = self._caller == os.getpid()
        self._foreground = is_alone and is_leader and streams == STANDARD and terminal.is_interactive()

    def arrange(self) -> tuple[int, bool]:
        os.setpgid(0, 0)
        streams = self._streams
        os.dup2(os.open(os.devnull, os.O_RDONLY) if streams.input is None else streams.input, 0)
        os.dup2(streams.output, 1)
        os.dup2(streams.errors, 2)
        return self._caller, self._foreground


class LocalCopy:
    """Posts the keeper's messages to `inbox`, with itself as the source."""

    def __init__(self, launch: Launch, terms: JobTerms, inherited: Variables, inbox: Events, site: KeeperSite) -> None:
        self._node, self._claim_id, self._was_killed = launch.node, launch.claim["claim_id"], False
        self._keeper = KeeperProcess(launch, terms, inherited, site)
        in_thread(lambda: self._read(inbox))

    def _read(self, inbox: Events) -> None:
        for message in events.messages(self._keeper.reports):
            inbox.post(self, message)
            if isinstance(message, CopyEnded):
                break
        else:
            self._was_killed = True
            inbox.post(self, failed(TryAgain(f"the process that held the claim on {self._node} was killed")))
        events.close(self._keeper.reports)

    def send(self, message: JobMessage) -> None:
        self._keeper.send(message)

    def close(self) -> None:
        """Waits for the keeper. If it was killed, kills what is left of the command; close other copies before."""
        self._keeper.close()
        if self._was_killed:
            processes.kill_orphans()
            if sys.platform != "linux":  # the orphans have gone to process 1
                processes.kill_under_claim(self._claim_id)

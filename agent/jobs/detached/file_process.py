"""`FileProcess`: a runner's child that transfers the files of `--send` and `--fetch`.

The runner itself has no threads, and must not wait for a copy of gigabytes. It only passes the messages on.
"""

from __future__ import annotations

import contextlib
import os
from typing import NoReturn

from ... import forks
from ...protocol.frames import REPLY_BYTES, FrameReader
from ..model.transfer_messages import TransferFailed, TransferMessage
from ..system import events


class FileProcess:
    """Forks the child. Raises OSError."""

    def __init__(self) -> None:
        child_input, self._request_pipe = os.pipe()
        reply_pipe, child_output = os.pipe()
        forks.close_fd_in_children(self._request_pipe)
        self.reply_pipe: int = forks.close_fd_in_children(reply_pipe)
        self._replies = FrameReader(REPLY_BYTES)
        try:
            self.pid: int = os.fork()
            if self.pid == 0:
                _serve_and_exit(child_input, child_output)
        except OSError:
            events.close_descriptors(self._request_pipe, self.reply_pipe)
            raise
        finally:
            events.close_descriptors(child_input, child_output)

    def send(self, message: TransferMessage) -> None:
        events.send_message(self._request_pipe, message)

    def forward_replies(self) -> bool:
        """Passes the child's messages to the job queue. Returns False if the child has exited."""
        if data := events.read_chunk(self.reply_pipe):
            self._replies.feed(data)
            for reply in events.buffered_messages(self._replies):
                events.send_message(1, reply)
            return True
        events.close_descriptors(self._request_pipe, self.reply_pipe)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(self.pid, 0)
        events.send_message(1, TransferFailed(problem="the process that copies them has ended"))
        return False


def _serve_and_exit(request_fd: int, reply_fd: int) -> NoReturn:
    try:
        # The runner's streams are the ssh connection, which must end with the runner.
        os.dup2(request_fd, 0)
        os.dup2(reply_fd, 1)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        from ..sending.node_side import FileServer

        server = FileServer(events.MessageWriter(1).send)
        for message in events.read_messages(0):
            if isinstance(message, TransferMessage):
                server.handle(message)
        server.close()
    finally:
        os._exit(0)

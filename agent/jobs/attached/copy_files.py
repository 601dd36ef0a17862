"""`CopyFiles`: sends the files of one copy of a foreground job with `--send`, and fetches its results."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from ...errors import ShoalError, Unreachable
from ..model.keeper_messages import CopyEnded, CopyReady, exit_report_for_error
from ..model.plain import JobMessage
from ..model.spec import FileSet
from ..model.transfer_messages import ClearFolder, FillFolder, StepDone, TransferMessage
from ..sending.block_store import BlockStore
from ..sending.channel import Channels
from ..sending.home_side import Fetch, send_files
from ..sending.received import Received
from ..sending.results import ResultSaver
from ..system.events import start_daemon_thread
from ..system.state_dirs import work_directory_after_end


class CopyFiles:
    """Stands between a relay and `post`. It holds back `CopyReady` and `CopyEnded` until the files have arrived.

    `key` names the copy's folder, and `send` sends a message to the relay.
    """

    def __init__(
        self,
        files: FileSet,
        key: str,
        node: str,
        send: Callable[[JobMessage], None],
        post: Callable[[JobMessage], None],
    ) -> None:
        self._files = files
        self._key = key
        self._node = node
        self._channels = Channels(send)
        self._post = post
        self.folder: str = ""
        """The path of the copy's folder on its node, once that is known."""
        self.fetch: Fetch | None = None
        """It is set when the command has ended. From then on, `CopyEnded` is posted even if the connection ends."""

    def handle(self, message: JobMessage) -> None:
        match message:
            case TransferMessage():
                self._channels.deliver(message)
            case CopyReady(folder=bytes(folder)):
                self.folder = work_directory_after_end(folder.decode(errors="replace"), self._key)
                start_daemon_thread(lambda: self._send(message))
            case CopyEnded() if message.wall_ms is not None or (self.folder and not message.skip and message.problem):
                fetch = self.fetch = Fetch(self._node, self.folder, has_seen_end=message.wall_ms is not None)
                start_daemon_thread(lambda: self._fetch(fetch, message))
            case _:
                self._post(message)

    def close(self, reason: str) -> None:
        self._channels.close(reason)

    def _send(self, ready: CopyReady) -> None:
        try:
            send_files(
                self._channels, FillFolder(key=self._key, layers=[self._files.manifest]), BlockStore(), self._node
            )
        except ShoalError as error:
            self._post(exit_report_for_error(error, skip=True))
        else:
            self._post(ready)

    def _fetch(self, fetch: Fetch, end: CopyEnded) -> None:
        files = self._files
        saver = ResultSaver(files, Received([files.manifest], BlockStore()), self._key, tag=self._key)
        try:
            fetch.run(self._channels, self._key, files, saver)
            with contextlib.suppress(ShoalError), self._channels.use() as channel:
                channel.send(ClearFolder(key=self._key))
                channel.receive(StepDone)
        except Unreachable as error:
            fetch.fail("the results", error.message)
        finally:
            self._post(end)

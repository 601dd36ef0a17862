"""`FileServer`: a node's part of the transfers of one connection. It fills, lists and clears the jobs' folders."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence

from ...errors import ShoalError, TryAgain
from ...protocol.frames import decode, pack_fields
from ..model.plain import JobMessage
from ..model.transfer_messages import (
    BlocksWanted,
    ClearFolder,
    FetchResults,
    FillFolder,
    ResultsSaved,
    StepDone,
    TransferMessage,
)
from ..system.events import start_daemon_thread
from .block_store import BlockStore, Manifest
from .blocks import FileEntry, read_blocks, split_into_blocks
from .channel import Channel, Channels
from .job_folder import JobFolder

# The number of blocks that are looked up at once. Those in the store are read twice, and should stay in the page cache.
_BATCH_BLOCKS = 256

type _Request = FillFolder | FetchResults | ClearFolder


class FileServer:
    """Serves each request in a thread. A request for a folder ends the one before it. `send` must not block."""

    def __init__(self, send: Callable[[JobMessage], object]) -> None:
        self._channels = Channels(send)
        self._latest: dict[str, tuple[Channel, threading.Thread]] = {}
        self._saved: dict[str, list[FileEntry]] = {}
        """The results that are on the user's disk, by the folder's key."""
        self._wanted: dict[str, Sequence[bytes]] = {}
        self._snapshot_locks = weakref.WeakValueDictionary[bytes, threading.Lock]()

    def handle(self, message: TransferMessage) -> None:
        """Takes a message from home, without blocking. Only one thread may call it."""
        if not isinstance(message, FillFolder | FetchResults | ClearFolder):
            self._channels.deliver(message)
            return
        self._latest = {key: latest for key, latest in self._latest.items() if latest[1].is_alive()}
        channel, earlier = self._channels.add(message.channel), self._latest.get(message.key)
        if earlier is not None:
            earlier[0].abort(TryAgain("the transfer was called off"))
        # Tasks with one snapshot take turns, so that only the first has its blocks sent.
        snapshot = message.layers[0][0] if isinstance(message, FillFolder) else os.urandom(8)
        turn = self._snapshot_locks.setdefault(snapshot, threading.Lock())

        def serve() -> None:
            if earlier is not None:
                earlier[1].join()
            with contextlib.suppress(OSError, ShoalError), self._channels.use(channel), turn:
                self._serve(channel, message)
                channel.send(StepDone())

        self._latest[message.key] = channel, start_daemon_thread(serve)

    def close(self) -> None:
        """Ends the transfers, and waits until the folders that are being cleared are."""
        self._channels.close("the connection has ended")
        for _, thread in self._latest.values():
            thread.join()

    def _serve(self, channel: Channel, request: _Request) -> None:
        folder = JobFolder(request.key)
        match request:
            case FillFolder():
                _fill(channel, folder, request.layers)
            case FetchResults():
                self._wanted[request.key] = request.paths
                self._saved[request.key] = _send_results(channel, folder, request.paths)
            case ClearFolder():
                # The folder itself stays if it has output.
                with contextlib.suppress(OSError):
                    folder.clear(self._saved.pop(request.key, ()), self._wanted.pop(request.key, ()))


def _fill(channel: Channel, folder: JobFolder, layers: Sequence[Sequence[bytes]]) -> None:
    if not folder.is_filling:
        raise TryAgain("the job's folder no longer waits for them")
    store = BlockStore()

    def blocks(digests: Sequence[bytes]) -> Iterator[bytes]:
        for batch in itertools.batched(digests, _BATCH_BLOCKS, strict=False):
            wanted = dict.fromkeys((digest for digest in dict.fromkeys(batch) if not store.has(digest)), True)
            if wanted:
                channel.send(BlocksWanted(digests=[*wanted]))
            for digest in batch:
                channel.raise_if_aborted()
                if wanted.pop(digest, False):
                    store.add(block := channel.receive_block(digest), digest)
                    yield block
                else:
                    yield store.read(digest)

    with store.adding():
        manifests = [Manifest.from_map(decode(b"".join(blocks(layer)))) for layer in layers]
        folder.fill([(manifest, blocks(manifest.blocks)) for manifest in manifests])


def _send_results(channel: Channel, folder: JobFolder, wanted: Sequence[bytes]) -> list[FileEntry]:
    """Sends a job's results, and returns those that were saved."""
    listing = folder.list_results(wanted)
    entries = [*map(FileEntry._make, listing.files)]
    channel.send_blocks(split_into_blocks(pack_fields(listing.to_map())))
    try:
        channel.send_blocks(read_blocks(folder.path, ((entry, entry.name) for entry in entries)))
    except OSError as error:
        raise TryAgain(f"{os.fsdecode(error.filename)}: {error.strerror}") from None
    return [*itertools.compress(entries, channel.receive(ResultsSaved).flags)]

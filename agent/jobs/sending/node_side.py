"""`FileServer`: a node's part of the transfers of one connection. It fills, lists and clears the jobs' folders."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from ...errors import ShoalError, TryAgain
from ...protocol.frames import decode, pack_fields
from ..keeper.pending_results import PendingResults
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
from .block_store import BlockStore
from .blocks import Block, FileEntry, read_blocks, split_into_blocks
from .channel import Channel, Channels
from .job_folder import JobFolder
from .manifest import Manifest

# The number of blocks that are asked for in one message.
_BATCH_BLOCKS = 256

type _Request = FillFolder | FetchResults | ClearFolder


class _Saved(NamedTuple):
    """The names of `--fetch`, and the results among them that are on the user's disk."""

    wanted: Sequence[bytes] = ()
    files: Sequence[FileEntry] = ()
    links: Sequence[bytes] = ()


class FileServer:
    """Serves each request in a thread. A request for a folder ends the one before it. `send` must not block."""

    def __init__(self, send: Callable[[JobMessage], object]) -> None:
        self._channels = Channels(send)
        self._latest: dict[str, tuple[Channel, threading.Thread]] = {}
        self._saved: dict[str, _Saved] = {}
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
            with contextlib.suppress(OSError, ShoalError), self._channels.use(channel):
                self._serve(channel, message, turn)
                channel.send(StepDone())

        self._latest[message.key] = channel, start_daemon_thread(serve)

    def close(self) -> None:
        """Ends the transfers, and waits until the folders that are being cleared are."""
        self._channels.close("the connection has ended")
        for _, thread in self._latest.values():
            thread.join()

    def _serve(self, channel: Channel, request: _Request, turn: threading.Lock) -> None:
        folder = JobFolder(request.key)
        match request:
            case FillFolder():
                _fill(channel, folder, request, turn)
            case FetchResults():
                self._saved[request.key] = _Saved(request.paths)
                self._saved[request.key] = _send_results(channel, folder, request)
            case ClearFolder():
                saved = self._saved.pop(request.key, _Saved())
                PendingResults(folder.agent_socket, folder.running_path).report(is_over=True)
                with contextlib.suppress(OSError):  # The folder itself stays if it has output.
                    folder.clear(saved.files, saved.links, saved.wanted)


def _fill(channel: Channel, folder: JobFolder, request: FillFolder, turn: threading.Lock) -> None:
    if not folder.is_filling:
        raise TryAgain("the job's folder no longer waits for them")
    store = BlockStore()

    def download(digests: Iterable[bytes]) -> Iterator[bytes]:
        for batch in itertools.batched(digests, _BATCH_BLOCKS, strict=False):
            channel.send(BlocksWanted(digests=batch))
            yield from map(channel.receive_block, batch)

    def stored(digests: Sequence[bytes]) -> Iterator[Block]:
        lacking = [digest for digest in dict.fromkeys(digests) if not store.has(digest)]
        for digest, block in zip(lacking, download(lacking), strict=True):
            store.add(block, digest)
        return map(path_unless_aborted, digests)

    def path_unless_aborted(digest: bytes) -> str:
        channel.raise_if_aborted()
        return store.path(digest)

    layers: list[tuple[Manifest, Iterator[Block]]] = []
    with store.adding():
        with turn:
            for layer in request.layers:
                stored(layer)
                layers.append((manifest := store.read_manifest(layer), stored(manifest.blocks)))
        if request.own_layer:
            manifest = Manifest.from_map(decode(b"".join(download(request.own_layer))))
            layers.append((manifest, download(manifest.blocks)))
        folder.fill(layers)


def _send_results(channel: Channel, folder: JobFolder, request: FetchResults) -> _Saved:
    pending = PendingResults(folder.agent_socket, folder.running_path)

    def reporting_progress(blocks: Iterable[bytes]) -> Iterator[bytes]:
        for block in blocks:
            pending.report()
            yield block

    try:
        listing, entries = folder.list_results(request.paths, lists_all_kinds=request.wants_all_kinds)
    except OSError:  # The folder may be gone, and is then never cleared.
        pending.report(is_over=True)
        raise
    channel.send_blocks(split_into_blocks(pack_fields(listing.to_map())))
    try:
        channel.send_blocks(reporting_progress(read_blocks(folder.path, entries)))
    except OSError as error:
        raise TryAgain(f"{os.fsdecode(error.filename)}: {error.strerror}") from None
    saved = channel.receive(ResultsSaved)
    links = (name for name, _ in listing.links)
    return _Saved(
        request.paths, [*itertools.compress(entries, saved.flags)], [*itertools.compress(links, saved.link_flags)]
    )

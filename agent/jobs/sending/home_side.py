"""Home's part of the transfers: sends a job's snapshots, and fetches its results. The functions block."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence

from ....capabilities.support.phrases import join_truncated
from ...errors import BadFrame, Refused, ShoalError, TryAgain, Unreachable
from ...protocol.frames import decode
from ..model.spec import FileSet
from ..model.transfer_messages import BlocksWanted, FetchResults, FillFolder, ResultsSaved, StepDone
from .block_store import BlockStore
from .blocks import BlockStream, FileEntry
from .channel import Channel, Channels, explain_error
from .job_folder import ResultListing
from .results import ResultSaver

type Layers = Sequence[Sequence[bytes]]

_MAX_NAMES = 3


def send_files(channels: Channels, key: str, layers: Layers, node: str) -> None:
    """Fills a job's folder on `node`. Raises Refused if a snapshot is gone, and TryAgain for any other fault."""
    store = BlockStore()
    try:
        with channels.use() as channel:
            known = {digest for layer in layers for digest in (*layer, *store.read_manifest(layer).blocks)}
            channel.send(FillFolder(key=key, layers=layers))
            while isinstance(reply := channel.receive(BlocksWanted, StepDone), BlocksWanted):
                if not known.issuperset(reply.digests):
                    raise TryAgain("it has asked for the files of another job")
                for digest in reply.digests:
                    channel.send_block(store.read(digest), digest)
    except (OSError, ShoalError) as error:
        if isinstance(error, FileNotFoundError | BadFrame):
            problem = f"the job's snapshot in {store.directory} is incomplete"
            raise Refused(problem, hint="submit the job again") from None
        raise TryAgain(f"cannot send the files to {node}: {explain_error(error)}") from None


def files_received(layers: Layers) -> dict[bytes, FileEntry]:
    """Returns the files of snapshots for `ResultSaver`. Those of a lost snapshot are left out, and never replaced."""
    received: dict[bytes, FileEntry] = {}
    for layer in layers:
        with contextlib.suppress(OSError, BadFrame):
            manifest = BlockStore().read_manifest(layer)
            sources = manifest.sources or {}
            received |= {each.name: each._replace(name=sources.get(each.name, each.name)) for each in manifest.entries}
    return received


class Fetch:
    """The fetch of the results of one copy of a job, from `folder` on `node`, and its outcome."""

    def __init__(self, node: str, folder: str) -> None:
        self._node = node
        self._folder = folder
        self.saved: dict[bytes, bytes] = {}
        """Maps each result to the name under which it is saved."""
        self.missing: Sequence[bytes] = ()
        self.failure: str = ""
        self._other_output = ""

    def run(self, channels: Channels, key: str, files: FileSet, saver: ResultSaver) -> None:
        """Fetches the results. Raises Unreachable if the connection ends; other errors become `failure`."""
        try:
            with channels.use() as channel:
                channel.send(FetchResults(key=key, paths=files.fetch))
                self._save_results(channel, saver)
        except Unreachable:
            raise
        except Exception as error:  # noqa: BLE001 - the node may have sent anything
            self.fail("the results", explain_error(error))

    def fail(self, what: str, why: str) -> None:
        self.failure = self.failure or f"cannot fetch {what}: {why}; look in {self._node}:{self._folder}"

    def _save_results(self, channel: Channel, saver: ResultSaver) -> None:
        listing = ResultListing.from_map(decode(b"".join(channel.receive_blocks())))
        self._folder, self.missing = os.fsdecode(listing.folder), [*map(bytes, listing.missing)]
        if listing.problem:
            self.fail("all results", listing.problem)
        if listing.kept_count:
            self._other_output = join_truncated([*map(os.fsdecode, listing.kept)], listing.kept_count)
        entries = [*map(FileEntry._make, listing.files)]
        blocks = channel.receive_blocks()
        stream = BlockStream(blocks)
        for entry in entries:
            try:
                self.saved[entry.name] = saver.save(entry, stream)
            except OSError as error:
                self.fail(os.fsdecode(entry.name), explain_error(error))
                stream.skip_file()
        if any(blocks):
            raise TryAgain("the contents are longer than the files")
        saver.flush()
        channel.send(ResultsSaved(flags=bytes(entry.name in self.saved for entry in entries)))
        channel.receive(StepDone)

    @property
    def clashes(self) -> Mapping[bytes, bytes]:
        return {name: saved_as for name, saved_as in self.saved.items() if saved_as != name}

    @property
    def warnings(self) -> list[str]:
        """Says which results have another name, and where the other output stays."""
        texts: list[str] = []
        if clashes := self.clashes:
            names = join_truncated([*map(os.fsdecode, [*clashes.values()][:_MAX_NAMES])], len(clashes))
            texts.append(f"saved {names}, since a result replaces only a file that was sent and has not changed since")
        if self._other_output:
            texts.append(f"not fetched, and kept in {self._node}:{self._folder}: {self._other_output}")
        return texts


def failures_of(fetches: Sequence[Fetch], *, expects_all_paths: bool) -> list[str]:
    """Returns why the fetches of a job's copies count as failed. A path is missing only if no copy has written it."""
    failures = [fetch.failure for fetch in fetches if fetch.failure]
    if expects_all_paths and fetches:
        missing = (name for name in fetches[0].missing if all(name in fetch.missing for fetch in fetches))
        failures += (f"the job did not write {os.fsdecode(name)}, or made it a link" for name in missing)
    return failures

"""Home's part of the transfers: sends a job's snapshots, and fetches its results. The functions block."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Sequence

from ...errors import BadFrame, Refused, ShoalError, TryAgain, Unreachable
from ...protocol.frames import decode
from ..model.spec import FileSet
from ..model.transfer_messages import BlocksWanted, FetchResults, FillFolder, ResultsSaved, StepDone
from .block_store import BlockStore
from .blocks import BlockStream, FileEntry
from .channel import Channel, Channels, explain_error
from .job_folder import PARENT_SUFFIX, ResultListing
from .paths import list_names, name_of, parent_of
from .results import ResultSaver


def send_files(channels: Channels, request: FillFolder, store: BlockStore, node: str) -> None:
    """Fills a job's folder on `node`. Raises Refused if a snapshot is gone, and TryAgain for any other fault."""
    try:
        with channels.use() as channel:
            channel.send(request)
            known: set[bytes] = set()
            while isinstance(reply := channel.receive(BlocksWanted, StepDone), BlocksWanted):
                for layer in () if known else filter(None, (*request.layers, request.own_layer)):
                    known.update(layer, store.read_manifest(layer).blocks)
                if not known.issuperset(reply.digests):
                    raise TryAgain("it has asked for the files of another job")
                for digest in reply.digests:
                    channel.send_block(store.read(digest), digest)
    except (OSError, ShoalError) as error:
        if isinstance(error, FileNotFoundError | BadFrame):
            problem = f"the job's snapshot in {store.directory} is incomplete"
            raise Refused(problem, hint="submit the job again") from None
        raise TryAgain(f"cannot send the files to {node}: {explain_error(error)}") from None


class Fetch:
    """The fetch of the results of one copy of a job, from `folder` on `node`, and its outcome.

    `has_seen_end` is False if the keeper has not seen the command end. A power cut may then have taken files away.
    """

    def __init__(self, node: str, folder: str, *, has_seen_end: bool) -> None:
        self._node = node
        self._folder = folder
        self._has_seen_end = has_seen_end
        self.missing: Sequence[bytes] = ()
        self.failure: str = ""
        self.clash: str = ""
        """Says which names home has kept, and where their results are."""
        self.warnings: list[str] = []

    def run(self, channels: Channels, key: str, files: FileSet, saver: ResultSaver) -> None:
        """Fetches the results. Raises Unreachable if the connection ends; other errors become `failure`."""
        try:
            with channels.use() as channel:
                channel.send(FetchResults(key=key, paths=files.fetch, wants_all_kinds=files.mirrors_changes))
                self._save_results(channel, files, saver)
        except Unreachable:
            raise
        except Exception as error:  # noqa: BLE001 - the node may have sent anything
            self.fail("the results", explain_error(error))
        finally:
            self._describe_changes(files, saver)

    def fail(self, what: str, why: str) -> None:
        self.failure = self.failure or f"cannot fetch {what}: {why}; look in {self._node}:{self._folder}"

    @contextlib.contextmanager
    def _failing_alone(self, name: bytes) -> Generator[None]:
        """Lets the other results be saved if one cannot be."""
        try:
            yield
        except OSError as error:
            self.fail(os.fsdecode(name), explain_error(error))

    def _save_results(self, channel: Channel, files: FileSet, saver: ResultSaver) -> None:
        listing = ResultListing.from_map(decode(b"".join(channel.receive_blocks())))
        self._folder, self.missing = os.fsdecode(listing.folder), [*map(bytes, listing.missing)]
        if listing.problem:
            self.fail("all results", listing.problem)
        if listing.kept_count:
            kept = list_names(listing.kept, listing.kept_count)
            self.warnings.append(f"not fetched, and kept in {self._node}:{self._folder}: {kept}")
        if listing.above_count:
            place = f"{self._node}:{self._folder}{PARENT_SUFFIX}"
            kept = list_names(listing.above, listing.above_count)
            self.warnings.append(f"written above the job's copy, and kept in {place}: {kept}")

        for name, mode in listing.modes:
            with self._failing_alone(name):
                saver.save_mode(name, mode)
        for name, mode in listing.folders:
            with self._failing_alone(name):
                saver.save_folder(name, mode)
        entries, link_flags = [FileEntry(*row) for row in listing.files], bytearray(len(listing.links))
        blocks = channel.receive_blocks()
        stream = BlockStream(blocks)
        with saver.expecting(entries, listing.removed, is_removal_certain=self._has_seen_end):
            for entry in entries:
                with self._failing_alone(entry.name):
                    saver.save_file(entry, stream)
                stream.skip_file()
        if any(blocks):
            raise TryAgain("the contents are longer than the files")
        for index, (name, target) in enumerate(listing.links):
            with self._failing_alone(name):
                saver.save_link(name, target)
                link_flags[index] = 1
        saver.flush()

        if listing.removed and files.mirrors_changes and saver.may_replace:
            self._delete(listing.removed, saver)
        flags = bytes(entry.name in saver.saved_files for entry in entries)
        channel.send(ResultsSaved(flags=flags, link_flags=bytes(link_flags)))
        channel.receive(StepDone)

    def _delete(self, names: Sequence[bytes], saver: ResultSaver) -> None:
        """Deletes at home what the copy lacks, if it is certain that the job has done so, and that nothing is lost."""
        if not self._has_seen_end:
            doubt = "nobody saw the command end"
        elif self.missing:
            doubt = f"{list_names(self.missing)} is missing too"
        elif self.failure or saver.clashes:
            doubt = "not all results are in place"
        else:
            with self._failing_alone(b"the deletions"):
                saver.delete(names)
                saver.flush()
            return
        self.warnings.append(f"the job's copy lacks {list_names(names)}; nothing is deleted here, because {doubt}")

    def _describe_changes(self, files: FileSet, saver: ResultSaver) -> None:
        beside = [os.path.join(parent_of(name), other) for name, other in saver.clashes.items() if other]
        if saver.clashes:
            outcome = f"its version is {list_names(beside)}" if beside else "nothing is deleted"
            self.clash = f"the job changed {list_names(saver.clashes)}, but had not received what is here; {outcome}"
        if saver.removed.names:
            folders = list_names([name_of(path, *files.roots) or path for path in saver.removed.folders])
            self.warnings.append(f"the job deleted {list_names(sorted(saver.removed.names))}; moved to {folders}")
        if saver.spared:
            self.warnings.append(f"the job deleted {list_names(saver.spared)}, but had not received all that is in it")


def failures_of(fetches: Sequence[Fetch], *, expects_all_paths: bool) -> list[str]:
    """Returns why the fetches of a job's copies count as failed. A path is missing only if no copy has written it."""
    failures = [problem for fetch in fetches for problem in (fetch.clash, fetch.failure) if problem]
    if expects_all_paths and fetches:
        missing = (name for name in fetches[0].missing if all(name in fetch.missing for fetch in fetches))
        failures += (f"the job did not write {os.fsdecode(name)}, or made it a link elsewhere" for name in missing)
    return failures

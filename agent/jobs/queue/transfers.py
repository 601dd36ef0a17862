"""`Transfers`: sends the files of a queue's jobs with `--send`, and fetches their results.

It stands between the links and the dispatcher, and holds back two reports of a copy: that it is ready, until its files
are there, and that it has ended, until its results are on the disk here. The node keeps the report and the folder until
the queue has stored that end. So after any crash the report comes again, and the fetch is repeated.

Threads do the copying, and post `TransferEnded`. All decisions are made in the queue's event loop.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from ...errors import ShoalError, TryAgain, Unreachable
from ..detached.runner_messages import CopyStatus, EndKeeper, WatchCopyStatus
from ..model.keeper_messages import CANCELLED, FAILED, LOST, CopyEnded, exit_report_for_error, to_encodable
from ..model.plain import JobMessage
from ..model.spec import FileSet
from ..model.transfer_messages import TransferMessage
from ..sending.channel import Channels, explain_error
from ..sending.home_side import Fetch, failures_of, send_files
from ..sending.paths import name_of
from ..system.events import EventQueue, start_daemon_thread
from .attempt import ENDED, PREPARING, TaskAttempt
from .batch import BatchJob, JobId, parse_job_id
from .file_records import FileRecords, Predecessor
from .store import JobStore, last_attempt_of

if TYPE_CHECKING:
    from .dispatch import Dispatcher
    from .runner_links import RunnerLinks, RunnerSession


class TransferEnded(JobMessage):
    """Reports that a transfer's thread has finished."""


class Transfer:
    """The sending or fetching for one copy, and the report that waits for it."""

    def __init__(self, session: RunnerSession, status: CopyStatus, attempt: TaskAttempt, rank: int) -> None:
        self.session: RunnerSession = session
        self.status: CopyStatus = status
        self.claim_id: str = attempt.claim_id
        self.rank: int = rank
        self.task: JobId = JobId(job=attempt.job, task=attempt.task)
        self.node: str = attempt.nodes[rank]
        self.thread: threading.Thread | None = None
        self.fetch: Fetch | None = None
        self.error: ShoalError | None = None
        self.has_ended: bool = False


class Transfers:
    """The transfers of one job queue."""

    def __init__(self, store: JobStore, dispatcher: Dispatcher, links: RunnerLinks, inbox: EventQueue) -> None:
        self._store = store
        self._dispatcher = dispatcher
        self._links = links
        self._inbox = inbox
        self._records = FileRecords(store.queue_id)
        self._channels: dict[RunnerSession, Channels] = {}
        self._transfers: dict[str, Transfer] = {}
        """The latest transfer of each copy that has not ended, by the copy's key."""
        self._unreleased = dict(self._records.copies_with_records())
        """The job of each copy for which the records may keep blocks, by the copy's key."""

    def pin_snapshot(self, job: int, files: FileSet) -> None:
        with contextlib.suppress(OSError, ShoalError):  # The job's first task tries again.
            self._records.pin_snapshot(job, files)

    def remove_records_of_expired_jobs(self) -> None:
        self._records.remove_all_but({*self._store.job_ids()})

    def deliver(self, session: RunnerSession, message: TransferMessage) -> None:
        if session in self._channels:
            self._channels[session].deliver(message)

    def end_session(self, session: RunnerSession) -> None:
        if session in self._channels:
            self._channels.pop(session).close("the connection has ended")

    def holds_back(self, session: RunnerSession, status: CopyStatus, attempt: TaskAttempt) -> bool:
        """Begins the transfer that a report calls for. Returns True if the dispatcher must not get the report yet."""
        rank = int(status.key.rpartition(".")[2])
        latest = self._transfers.get(status.key)
        rows = self._store.task_rows(JobId(job=attempt.job, task=attempt.task), 1)
        if attempt.stages[rank] == ENDED or not rows:
            return False
        batch = self._store.load_job_definition_or_blank(attempt.job)
        spec, _ = batch.task_spec_and_variables(attempt.job, attempt.task, rows[0]["line"], rows[0]["attempt"])
        if (files := spec.files) is None:
            return False
        transfer = Transfer(session, status, attempt, rank)

        if status.ended is None:
            if attempt.stages[rank] != PREPARING or status.ready is None:
                return False
            if latest is None:
                earlier = [*self._predecessors(batch, files)]
                send = functools.partial(self._send, transfer, files, earlier, is_retry=rows[0]["attempt"] > 0)
                self._unreleased[status.key] = attempt.job
                self._start(transfer, send)
            return True
        if status.started is None or status.ended.skip:
            return False
        if latest is None or latest.fetch is None or latest.session is not session or latest.error is not None:
            self._dispatcher.handle_copy_status(session.node_id, status.replace(ended=None))
            has_seen_end = status.ended.wall_ms is not None
            fetch = transfer.fetch = Fetch(transfer.node, attempt.folder_of_copy(rank), has_seen_end=has_seen_end)
            fetch.warnings += self._describe_stranded_results(batch, files)
            tag = str(transfer.task if batch.is_array else attempt.job)
            is_current = not self._store.is_superseded(attempt) or self._store.is_last_attempt_of_waiting_task(attempt)
            self._start(transfer, functools.partial(self._fetch, transfer, fetch, files, tag, is_current=is_current))
        return True

    def _predecessors(self, batch: BatchJob, files: FileSet) -> Iterator[Predecessor]:
        """Yields the jobs and tasks that a job waits for, directly or through others, and that share files with it."""
        unvisited, seen = [*batch.after, *batch.after_any], set[str]()
        while unvisited:
            if (text := unvisited.pop()) in seen:
                continue
            seen.add(text)
            with contextlib.suppress(ShoalError):  # The job has expired.
                self._store.job_row(needed := self._store.resolve_number(parse_job_id(text)))
                earlier = self._store.load_job_definition(needed.job)
                unvisited += (*earlier.after, *earlier.after_any)
                if (theirs := earlier.spec.files) is not None and _overlap(files, theirs):
                    yield Predecessor(needed, theirs)

    def _describe_stranded_results(self, batch: BatchJob, files: FileSet) -> Iterator[str]:
        """Yields warnings about jobs that this one has waited for, but whose results it could not get."""
        for target, _ in self._predecessors(batch, files) if batch.after_any else ():
            counts = self._store.task_counts(target)
            for state in filter(counts.get, (LOST, CANCELLED, FAILED)):
                is_task = target.task is not None
                row = (
                    self._store.task_rows(target, 1)[0]
                    if is_task
                    else self._store.first_task_in_state(target.job, state)
                )
                for folder in last.stranded_results if (last := last_attempt_of(row)) else ():
                    yield f"the results of job {target} never arrived from {folder}"

    def _start(self, transfer: Transfer, work: Callable[[Channels], None]) -> None:
        session, earlier = transfer.session, self._transfers.get(transfer.status.key)
        if session not in self._channels:
            self._channels[session] = Channels(session.send)
        channels = self._channels[session]

        def run() -> None:
            try:
                if earlier is not None and earlier.thread is not None:
                    earlier.thread.join()
                work(channels)
            except ShoalError as error:
                transfer.error = error
            except Exception as error:  # noqa: BLE001 - one job's files must not hold up its task for ever
                transfer.error = TryAgain(f"cannot read the job's files: {explain_error(error)}")
            finally:
                self._inbox.post(transfer, TransferEnded())

        self._transfers[transfer.status.key] = transfer
        transfer.thread = start_daemon_thread(run)

    def _send(
        self, transfer: Transfer, files: FileSet, earlier: list[Predecessor], channels: Channels, *, is_retry: bool
    ) -> None:
        key = transfer.status.key
        request = self._records.choose_layers(transfer.task, key, files, earlier, is_retry=is_retry)
        send_files(channels, request, self._records.store_of_copy(transfer.task.job, key), transfer.node)

    def _fetch(  # noqa: PLR0913 - what the thread cannot read from the store
        self, transfer: Transfer, fetch: Fetch, files: FileSet, tag: str, channels: Channels, *, is_current: bool
    ) -> None:
        key = transfer.status.key
        try:
            saver = self._records.create_saver(transfer.task, key, files, tag)
            saver.may_replace = is_current
            try:
                fetch.run(channels, key, files, saver)
            finally:  # If the node never returns, the next attempt must still get what has arrived.
                self._records.record_results(transfer.task, saver)
        except Unreachable:
            raise
        except (OSError, ShoalError) as error:
            fetch.fail("the results", explain_error(error))

    def handle_end(self, transfer: Transfer) -> None:
        """Passes on the report that has waited for a transfer, with the transfer's outcome."""
        transfer.has_ended = True
        status, node_id = transfer.status, transfer.session.node_id
        if self._transfers.get(status.key) is not transfer:
            return
        if transfer.fetch is not None:
            self._release_ends(transfer.claim_id)
        elif transfer.error is None:
            self._dispatcher.handle_copy_status(node_id, status)
        else:
            self._links.send(node_id, EndKeeper(key=status.key))
            ended = exit_report_for_error(transfer.error, skip=True)
            self._dispatcher.handle_copy_status(node_id, status.replace(ended=ended))

    def _release_ends(self, claim_id: str) -> None:
        """Passes on the ends of an attempt's copies whose results are here.

        A successful copy with a fetch problem waits for the others: its failure would stop them, and one of them may
        have the path that it lacks.
        """
        fetched = {
            transfer: (transfer.fetch, transfer.status.ended)
            for transfer in self._transfers.values()
            if transfer.claim_id == claim_id and transfer.has_ended and transfer.error is None
            if transfer.fetch is not None and transfer.status.ended is not None
        }
        attempt = self._dispatcher.find_attempt(claim_id)
        are_all_here = attempt is None or {*attempt.open_ranks} <= {transfer.rank for transfer in fetched}
        # A copy that has been passed on has either failed, or lacks no path.
        is_whole = attempt is not None and len(fetched) == len(attempt.stages)
        fetches = [fetch for fetch, _ in fetched.values()]
        for transfer, (fetch, end) in fetched.items():
            if end.code or not (fetch.clash or fetch.failure or fetch.missing):
                outcome = _with_outcome(end, fetch, failures_of([fetch], expects_all_paths=False))
            elif are_all_here:
                outcome = _with_outcome(end, fetch, failures_of(fetches, expects_all_paths=is_whole))
            else:
                continue
            del self._transfers[transfer.status.key]
            self._dispatcher.handle_copy_status(transfer.session.node_id, transfer.status.replace(ended=outcome))

    def tick(self) -> None:
        """Asks for the reports of interrupted fetches again, and forgets the transfers of copies that have ended."""
        for key, transfer in [*self._transfers.items()]:
            attempt = self._dispatcher.find_attempt(transfer.claim_id)
            if not transfer.has_ended or key not in self._transfers:
                continue
            if attempt is None or attempt.stages[transfer.rank] == ENDED:
                del self._transfers[key]
            elif transfer.fetch is not None and transfer.error is not None:
                del self._transfers[key]
                self._links.send(transfer.session.node_id, WatchCopyStatus(key=key))
            elif transfer.fetch is not None:
                self._release_ends(transfer.claim_id)
        for key, job in [*self._unreleased.items()]:
            if key not in self._transfers and self._dispatcher.find_attempt(key.rpartition(".")[0]) is None:
                with contextlib.suppress(TryAgain):  # No thread can be started now.
                    start_daemon_thread(functools.partial(self._records.release_copy, job, key))
                    del self._unreleased[key]


def _overlap(files: FileSet, other: FileSet) -> bool:
    """Returns True if two jobs have the same working directory, or one has a folder in the other's."""
    return bool(name_of(other.roots[-1], *files.roots) or name_of(files.roots[-1], *other.roots))


def _with_outcome(end: CopyEnded, fetch: Fetch, failures: list[str]) -> CopyEnded:
    if failures and not end.code:
        end = end.replace(code=1, cause=FAILED, reason=to_encodable(failures[0]))
        failures = failures[1:]
    warnings = to_encodable("; ".join(filter(None, (end.disk_warning, *failures, *fetch.warnings))))
    return end.replace(disk_warning=warnings, has_clash=bool(fetch.clash), has_unsaved_results=bool(fetch.failure))

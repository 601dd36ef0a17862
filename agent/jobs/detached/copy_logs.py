"""`CopyLogs`: opens the logs of one copy of a queued job, and tracks which bytes of the main log are its output."""

from __future__ import annotations

import contextlib
import os
import stat
import time
import zlib
from collections.abc import Callable

from ...errors import ShoalError, TryAgain
from ..keeper.run_environment import classify_file_error
from ..model.keeper_messages import LogSpan, to_encodable
from ..system import events
from ..system.output_pipe import REFUSAL_REASON
from ..system.state_dirs import KEEP_MARKER_SUFFIX, WORKER_MARKER_SUFFIX, jobs_directory
from .log_pipe import LogPipe
from .runner_messages import PrepareCopy
from .truncation import TruncationWatch

# Seconds between two checks whether another process has truncated or written to a log file that the user has named.
_WATCH_SECONDS = 1.0
# Number of log bytes before a job's output of which a checksum is stored. If the checksum no longer matches, a reader
# knows that the log was emptied.
_MARK_BYTES = 1024
# Number of bytes at the start and at the end of a job's output of which checksums are stored. If they no longer match,
# a reader knows that the output was overwritten.
_SEAL_BYTES = 1 << 20


class CopyLogs:
    """The log at `path`, and the error log if the job has one. The methods are called in the keeper process."""

    def __init__(self, request: PrepareCopy, path: bytes) -> None:
        self.is_named: bool = os.path.isabs(request.log)
        """True if the user has named the log. No other process writes to a default log."""
        self.regular_files: dict[bytes, int] = {}
        """The descriptors of the logs that are regular files, by path."""
        self._request = request
        self.path: bytes = path
        self._has_error_log = request.error_log not in (b"", path)
        self._pipes: dict[bytes, LogPipe] = {}
        self._fallback_warnings: list[str] = []

        # The state of the main log.
        self._log_fd = 1
        self._log_mtime_ns = 0
        self._span: LogSpan | None = None
        self._truncation: TruncationWatch | None = None
        self._has_output_ended = False

    def fall_back_from_missing_directory(self, runner_folder: bytes) -> None:
        """Uses the default log for one in the user's working directory, if a job with `--send` cannot create that here.

        An error log falls back to the main log.
        """
        request = self._request
        if request.files is None or not request.fallback_log:
            return
        for path in dict.fromkeys((request.log, request.error_log)):
            try:
                if path.startswith(os.path.join(request.files.root, b"")):
                    os.close(self._open_log(path))
            except ShoalError as error:
                self._fallback_warnings.append(f"{error.message}; shoal logs has its text")
                if path == request.error_log:
                    self._request, self._has_error_log = self._request.replace(error_log=b""), False
                if path == request.log:
                    self._request = self._request.replace(log=request.fallback_log, truncates_log=False)
                    self.path, self.is_named = os.path.join(runner_folder, request.fallback_log), False

    def redirect_standard_streams(self) -> None:
        """Opens the logs, and leads this process's standard output and standard error to them."""
        is_bounded = bool(self._request.terms.publish) and not self.is_named
        self._log_fd = self._open_log(self.path, os.O_RDWR if is_bounded else os.O_WRONLY)
        if is_bounded:
            _create_marker(self.path + WORKER_MARKER_SUFFIX.encode())
        output, errors = self._connect(self.path, self._log_fd, is_shared=self.is_named, is_bounded=is_bounded)
        error_log = self._request.error_log
        if self._has_error_log:
            error_fd = self._open_log(error_log)
            if os.path.sameopenfile(error_fd, self._log_fd):
                self._has_error_log = False
                os.close(error_fd)
            else:
                _, errors = self._connect(error_log, error_fd, is_shared=True)
        os.dup2(output, 1)
        os.dup2(errors, 2)
        if self._request.heading:
            self._end_last_line(error_log if self._has_error_log else self.path)

    def _end_last_line(self, path: bytes) -> None:
        """Ends a line that an earlier attempt has left unfinished, so that the heading gets a line of its own."""
        if path in self.regular_files and (size := regular_file_size(path)):
            with contextlib.suppress(OSError), open(path, "rb") as log:
                if os.pread(log.fileno(), 1, size - 1) != b"\n":
                    os.write(self.regular_files[path], b"\n")

    def _connect(self, path: bytes, file: int, *, is_shared: bool, is_bounded: bool = False) -> tuple[int, int]:
        """Returns the descriptors by which output and errors reach a log. A device or named pipe needs no pipe."""
        if regular_file_size(file) is None:
            return file, file
        self.regular_files[path] = file
        self._pipes[path] = LogPipe(file, is_shared=is_shared, is_bounded=is_bounded)
        return self._pipes[path].write_fds

    def _open_log(self, path: bytes, access: int = os.O_WRONLY) -> int:
        try:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            self._protect_log_from_cleanup(path)
            return os.open(path, access | os.O_CREAT | os.O_APPEND | os.O_NOCTTY, 0o666)
        except OSError as error:
            node = self._request.launch.node_name
            message = f"the log {os.fsdecode(path)} cannot be written on {node}: {error.strerror}"
            raise classify_file_error(message, error) from None

    def _protect_log_from_cleanup(self, path: bytes) -> None:
        """Keeps the daily cleanup of old logs from deleting this log.

        A log with the default name gets a new modification time, because a retried job may append to an old log. A log
        that the user has named gets a marker file, if it is inside shoal's jobs directory.
        """
        with contextlib.suppress(OSError):
            if path not in (self._request.log, self._request.error_log):
                os.utime(path)
            elif (real := os.fsdecode(os.path.realpath(path))).startswith(os.path.realpath(jobs_directory()) + os.sep):
                _create_marker(real + KEEP_MARKER_SUFFIX)

    def truncate(self) -> None:
        """Empties the logs that the job is to replace."""
        request = self._request
        truncates = {request.error_log: request.truncates_error_log, self.path: request.truncates_log}
        for path, file in self.regular_files.items():
            if truncates[path]:
                os.ftruncate(file, 0)

    def write_heading(self) -> None:
        """Writes the lines that separate this run's output from earlier output in the log."""
        with contextlib.suppress(OSError):
            events.write_all(2, self._request.heading.encode())
        self._drain_pipes()
        for pipe in self._pipes.values():
            pipe.error = None  # The heading is not the job's output, so its loss must not fail the job.

    def _drain_pipes(self) -> None:
        for pipe in self._pipes.values():
            pipe.drain()

    def close_pipes(self) -> None:
        """Frees the pipes once the output has ended, so that another job's pipe can be large during a slow flush."""
        if self._pipes:
            with contextlib.suppress(OSError), open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), 1)
                os.dup2(null.fileno(), 2)
        for pipe in self._pipes.values():
            pipe.close()

    def describe_losses(self) -> list[str]:
        """Returns a text for each log to which a write has failed."""
        return [
            f"the log {path.decode(errors='replace')} is incomplete: {pipe.error.strerror}"
            for path, pipe in self._pipes.items()
            if pipe.error is not None
        ]

    def describe_doubts(self) -> list[str]:
        """Returns a text for each log that is elsewhere, or may lack output although no write to it has failed."""
        reasons = {
            path: "it was moved, replaced or deleted while the job ran"
            for path, file in self.regular_files.items()
            if os.path.isabs(self._request.log if path == self.path else path) and not _is_at_path(file, path)
        }
        for path, pipe in self._pipes.items():
            if pipe.may_have_refused:  # Only the writer knows if it tried again.
                reasons[path] = REFUSAL_REASON
        doubts = (f"the log {path.decode(errors='replace')} may be incomplete: {why}" for path, why in reasons.items())
        return [*map(to_encodable, self._fallback_warnings), *doubts]

    def span(self) -> LogSpan | None:
        """Returns the byte range of this attempt's output in the log, or None if the log is not a regular file.

        The first call records where the output starts. The second adds where it ends.
        """
        self._drain_pipes()
        size = regular_file_size(self._log_fd)
        if size is None:
            return None
        if self._span is None:
            log_stat = os.fstat(self._log_fd)
            mark = self._checksum_log_before_offset(size) if size else None
            self._span = LogSpan(start=size, mark=mark, inode=log_stat.st_ino, has_emptied=self._request.truncates_log)
            if self._fallback_warnings:
                self._span = self._span.replace(path=self.path)
            self._log_mtime_ns = log_stat.st_mtime_ns
            self._truncation = TruncationWatch(self.path)
            return self._span
        self._has_output_ended = True
        span = self._correct_log_span_for_outside_changes(self._span)
        if self._is_log_replaced():
            size = regular_file_size(self.path)
        span = span.replace(end=size)
        return seal_log_span(span, self.path) if self.is_named else span

    def watch(self, on_moved: Callable[[LogSpan], object]) -> None:
        """Watches a named log until the output ends, in case another process truncates or replaces it.

        The job's output then begins at another offset, and `on_moved` is called with the new range.
        """

        def watch(span: LogSpan) -> None:
            while True:
                time.sleep(_WATCH_SECONDS)
                start = span.start
                self._span = span = self._correct_log_span_for_outside_changes(span)
                if self._has_output_ended:
                    return
                if span.start != start:
                    on_moved(span)

        # Use a separate thread, so that a slow file server cannot delay stopping the job at its time limit.
        if (first := self._span) is not None and self.is_named:
            with contextlib.suppress(TryAgain):
                events.start_daemon_thread(lambda: watch(first))

    def _checksum_log_before_offset(self, start: int) -> list[int] | None:
        """Returns a checksum of the log's bytes just before `start`, by which a reader can detect a truncation.

        The result is [first offset, end offset, CRC-32]. The range also covers the heading line that is about to be
        written, because the earlier bytes alone could be repeated by a later run of the job.
        """
        first = max(0, start - _MARK_BYTES)
        heading = b"" if self._has_error_log else self._request.heading.encode()
        with contextlib.suppress(OSError), open(self.path, "rb") as log:
            preceding = os.pread(log.fileno(), start - first, first)
            return [first, start + len(heading), zlib.crc32(preceding + heading)]
        return None

    def _is_log_replaced(self) -> bool:
        """Returns True if the log's path now leads to another file than the one that is open."""
        with contextlib.suppress(OSError):
            return os.stat(self.path).st_ino != os.fstat(self._log_fd).st_ino
        return False

    def _correct_log_span_for_outside_changes(self, span: LogSpan) -> LogSpan:
        """Returns the byte range of the job's output in the log, corrected for what other processes did to the file.

        If the log was replaced or emptied, the range starts at 0. If another process has appended to the log, the range
        is marked as mixed.
        """
        if self._is_log_replaced() or (self._truncation is not None and self._truncation.was_truncated()):
            return span.replace(start=0)
        with contextlib.suppress(OSError):
            log_stat = os.fstat(self._log_fd)
            size = log_stat.st_size
            # The same size with a new modification time means that the log was emptied and filled again. The checksum
            # cannot detect that if the bytes are the same.
            was_rewritten = 0 < size == span.start and log_stat.st_mtime_ns != self._log_mtime_ns
            if size < span.start or was_rewritten:
                return span.replace(start=0)
            # Detect whether another process has appended to the log. This process's file offset marks the end of the
            # job's output, so a longer file has a second writer.
            if self.is_named and size > max(span.start, os.lseek(self._log_fd, 0, os.SEEK_CUR)):
                return span.replace(is_mixed=True)
        return span


def seal_log_span(span: LogSpan, path: bytes) -> LogSpan:
    """Returns a finished span with the checksums by which a reader notices that it was overwritten."""
    # On NFS, jobs that append to one file from several nodes may each see other bytes in it.
    if span.end is None or (span.is_mixed and not span.has_emptied):
        return span
    with contextlib.suppress(OSError), open(path, "rb") as log:

        def checksum(first: int, end: int) -> list[int]:
            return [first, end, zlib.crc32(os.pread(log.fileno(), end - first, first))]

        was_truncated = span.mark is not None and checksum(*span.mark[:2]) != list(span.mark)
        start = 0 if was_truncated else span.start
        head_end = min(span.end, start + _SEAL_BYTES)
        ranges = [(start, head_end), (max(head_end, span.end - _SEAL_BYTES), span.end)]
        return span.replace(start=start, seals=[checksum(first, end) for first, end in ranges if first < end])
    return span


def _is_at_path(file: int, path: bytes) -> bool:
    with contextlib.suppress(OSError):
        return os.stat(path).st_ino == os.fstat(file).st_ino
    return False


def _create_marker(path: str | bytes) -> None:
    with contextlib.suppress(OSError):
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))


def regular_file_size(log: int | bytes) -> int | None:
    """Returns the size of a regular file, or None for a missing file, a device such as /dev/null, or a pipe."""
    try:
        status = os.stat(log)
    except OSError:
        return None
    return status.st_size if stat.S_ISREG(status.st_mode) else None

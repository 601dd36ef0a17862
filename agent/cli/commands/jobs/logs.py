"""The command `logs`: prints the output of a submitted job, from whichever node has it."""

from __future__ import annotations

import argparse
import codecs
import contextlib
import sys
import time

from ....errors import ShoalError, Unreachable, UsageError
from ....jobs.messages import CANCELLED, LOST, TIMEOUT
from ....jobs.queue.batch import FAILED, JobId
from ....jobs.queue.client import AnyQueue
from ....jobs.queue.task_logs import LogReader, file_of
from ... import output
from ...command import command
from ...output import TableRow
from ...parser import between, flag, option, positional
from .listing import job_ids, jobs_of_workers, queues_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Generator

_POLL_SECONDS = 0.25
_UNFINISHED = ("waiting", "running", "unknown")


@command(
    positional("job", "a job, or a task of an array such as 17_3; several with commas", metavar="JOB"),
    flag("-f --follow", "go on printing until the job has ended; the tasks of an array come one after the other"),
    option("-n --tail N", "begin with the last N lines of each log [default: all]", type=between(0, 10**9)),
)
def logs(options: argparse.Namespace) -> int:
    queues, code = queues_of(options), 0
    try:
        targets = job_ids([options.job])
    except UsageError as error:
        if ids := jobs_of_workers(queues, options.job):
            raise UsageError(error.message, hint=f"for the workers of that name: shoal logs {','.join(ids)}") from None
        raise
    jobs = [(target, list(queues.of(target).tasks(target))) for target in targets]
    with _as_json() if options.output == "json" else contextlib.nullcontext(_write_bytes) as write:
        for target, tasks in jobs:
            printer = _LogPrinter(queues.of(target), write, has_headings=len(tasks) > 1 or len(jobs) > 1)
            for task in tasks:
                if options.tail is not None:
                    printer.skip_to_tail(task, options.tail)
                if options.follow:
                    printer.follow(target.but(task=task["task"]))
                else:
                    printer.print_new(task)
                    printer.print_notes(task)
            code = code or printer.code
    for target, tasks in jobs:
        if not options.follow and not any(task["logs"] for task in tasks):
            output.warn(f"job {target} has no log: {tasks[0]['reason'] or tasks[0]['state']}")
    return code


def _write_bytes(part: bytes) -> None:
    if hasattr(sys.stdout, "buffer"):
        sys.stdout.buffer.write(part)
    else:  # a program that calls `main` has redirected it
        sys.stdout.write(part.decode(errors="replace"))
    sys.stdout.flush()


@contextlib.contextmanager
def _as_json() -> Generator[Callable[[bytes], None]]:
    """Writes one object with the field `text`, part by part. A character may span two parts."""
    import json

    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")

    def write(part: bytes, *, is_last: bool = False) -> None:
        sys.stdout.write(json.dumps(decoder.decode(part, is_last))[1:-1])
        sys.stdout.flush()

    sys.stdout.write('{\n  "text": "')
    try:
        yield write
    finally:
        write(b"", is_last=True)
        sys.stdout.write('"\n}\n')


class _LogPrinter:
    """Prints each part of a log once. With several logs, a heading as of tail(1) says whose it is.

    It reports errors and does not raise them, because the output has begun. `code`: the exit code that they call for.
    """

    def __init__(self, queue: AnyQueue, write: Callable[[bytes], None], *, has_headings: bool) -> None:
        self._queue, self._reader, self._write, self._has_headings = queue, LogReader(queue), write, has_headings
        self._heading, self._line_is_open = "", False
        self._said: set[str] = set()
        self.code = 0

    def skip_to_tail(self, task: TableRow, lines: int) -> None:
        for log in task["logs"]:
            with contextlib.suppress(ShoalError):  # `print_new` meets it too
                self._reader.skip_to_tail(log, lines)

    def follow(self, target: JobId) -> None:
        before = None
        while True:
            try:
                (task,) = self._queue.tasks(target)
            except ShoalError as error:
                self._report(error, is_final=True)
                return
            if before is not None:
                self.print_new(_cut_short(before, task), is_last=False)
            self.print_new(task, is_last=task["state"] not in _UNFINISHED)
            if task["state"] not in _UNFINISHED:
                self.print_notes(task)
                return
            before = task
            time.sleep(_POLL_SECONDS)

    def print_new(self, task: TableRow, *, is_last: bool = True) -> None:
        copies = len(task["logs"])
        for rank, log in enumerate(task["logs"]):
            whose = f"{task['id']}, copy {rank}" if copies > 1 else task["id"]
            heading = f"{whose} on {log['node']}" if self._has_headings or copies > 1 else ""
            try:
                for part in self._reader.new_parts(log):
                    self._print(heading, part)
            except ShoalError as error:
                is_final = is_last or not isinstance(error, Unreachable)
                self._report(error, f"cannot read the log of {task['id']}: ", is_final=is_final)

    def print_notes(self, task: TableRow) -> None:
        """Says on standard error what the output itself cannot tell."""
        for log in task["logs"]:
            if log.get("is_mixed"):
                self._say(f"others wrote to {log['path']} meanwhile, so some of these lines may be theirs")
        state = task["state"]
        if task["logs"] and (state in (TIMEOUT, CANCELLED, LOST) or (state == FAILED and task["exit_code"] is None)):
            label = "" if state in (task["reason"] or "") else f" ({state})"
            self._say(f"{task['id']} was ended{label}: {task['reason']}")

    def _print(self, heading: str, part: bytes) -> None:
        if heading != self._heading:
            line_end = "\n" if self._line_is_open else ""
            self._write(f"{line_end}==> {output.escaped(heading)} <==\n".encode())
        self._heading, self._line_is_open = heading, not part.endswith(b"\n")
        self._write(part)

    def _say(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            if self._line_is_open and sys.stdout.isatty():
                print(file=sys.stderr)
            output.report(ShoalError(text))

    def _report(self, error: ShoalError, beginning: str = "", *, is_final: bool) -> None:
        if error.message not in self._said:
            self._said.add(error.message)
            output.report(ShoalError(beginning + error.message))
        if is_final and not self.code:
            self.code = error.exit_code


def _cut_short(before: TableRow, task: TableRow) -> TableRow:
    """Returns the task as last seen, with the logs of an attempt that has ended since. Their last lines say why."""
    starts = {file_of(log): log.get("start") for log in task["logs"]}
    replaced = [log for log in before["logs"] if starts.get(file_of(log), -1) != log.get("start")]
    logs = [{**log, "end": starts.get(file_of(log))} if log.get("end") is None else log for log in replaced]
    return {**before, "logs": logs}

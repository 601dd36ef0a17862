"""The command `logs`: prints the output of a submitted job, from whichever node has it."""

from __future__ import annotations

import argparse
import sys
import time

from ....errors import ShoalError, Unreachable
from ....jobs.queue.batch import JobId, job_id
from ....jobs.queue.client import AnyQueue
from ... import output
from ...command import command
from ...output import TableRow
from ...parser import flag, positional
from .listing import queues_of

_POLL_SECONDS = 0.25
_UNFINISHED = ("waiting", "running", "unknown")


@command(
    positional("job", "a job, or a task of an array such as 17_3", metavar="JOB"),
    flag("-f --follow", "go on printing until the job has ended; the tasks of an array come one after the other"),
    prints_text=True,
)
def logs(options: argparse.Namespace) -> int:
    target = job_id(options.job)
    queue = queues_of(options).at(target.node)
    tasks = list(queue.tasks(target))
    printer = _LogPrinter(queue, has_headings=len(tasks) > 1)
    for task in tasks:
        if options.follow:
            printer.follow(target.but(task=task["task"]))
        else:
            printer.print_new(task)
    if not options.follow and not any(task["logs"] for task in tasks):
        output.warn(f"job {target} has no log: {tasks[0]['reason'] or tasks[0]['state']}")
    return printer.code


class _LogPrinter:
    """Prints each part of a log once. With several logs, a heading as of tail(1) says whose it is."""

    def __init__(self, queue: AnyQueue, *, has_headings: bool) -> None:
        self._queue, self._has_headings = queue, has_headings
        self._offsets: dict[tuple[str, str], int] = {}
        self._heading, self._line_is_open = "", False
        self._reported: set[str] = set()
        self.code = 0

    def follow(self, target: JobId) -> None:
        while True:
            (task,) = self._queue.tasks(target)
            self.print_new(task, is_last=task["state"] not in _UNFINISHED)
            if task["state"] not in _UNFINISHED:
                return
            time.sleep(_POLL_SECONDS)

    def print_new(self, task: TableRow, *, is_last: bool = True) -> None:
        for rank, log in enumerate(task["logs"]):
            key, copies = (log["node_id"], log["path"]), len(task["logs"])
            heading = f"{task['id']}{f', copy {rank}' * (copies > 1)} on {log['node']}"
            try:
                for part in self._queue.read_log(log, self._offsets.get(key, 0)):
                    self._offsets[key] = self._offsets.get(key, 0) + len(part)
                    self._write(heading if self._has_headings or copies > 1 else "", part)
            except ShoalError as error:
                if error.message not in self._reported:
                    self._reported.add(error.message)
                    output.report(ShoalError(f"cannot read the log of {task['id']}: {error.message}"))
                self.code = self.code or error.exit_code * (is_last or not isinstance(error, Unreachable))

    def _write(self, heading: str, part: bytes) -> None:
        if heading != self._heading:
            part = ("\n" * self._line_is_open + f"==> {output.escaped(heading)} <==\n").encode() + part
        self._heading, self._line_is_open = heading, not part.endswith(b"\n")
        if hasattr(sys.stdout, "buffer"):
            sys.stdout.buffer.write(part)
        else:  # -o json
            sys.stdout.write(part.decode(errors="replace"))
        sys.stdout.flush()

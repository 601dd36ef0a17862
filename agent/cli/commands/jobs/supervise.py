"""The command `supervise`: keeps a number of workers of a command placed, each as a submitted job."""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence

from ....client.client import Client
from ....errors import ShoalError
from ....jobs.agent_client import JobClient, avoided
from ....jobs.events import in_thread
from ....jobs.queue.batch import Batch, check_log
from ....jobs.queue.client import JobQueues
from ....jobs.specify import job_spec, missing_program, unread_directives
from ....jobs.submitting import AGENT_SECONDS, Job, enqueue, log_in
from ....supervision.events import Relayed, SupervisorEvent
from ....supervision.loop import SupervisorLoop
from ....supervision.room import all_of
from ....supervision.supervisor import MAX_COUNT, check_name_and_count
from ....supervision.values import START_SECONDS, Service
from ....supervision.wording import text_of
from ....supervision.workers import end_workers
from ... import output
from ...command import Subcommand, present
from ...parser import Parser, between, duration, option, positional
from ..resources.reserving import explained
from .options import JOB_OPTIONS, options_of, parse_job, split_command
from .submit import LOG_OPTIONS

_NAME = positional("worker", "the name under which callers find the workers", metavar="NAME")
_OPTIONS = (
    option("--count N", "how many workers to keep; 0 ends them", type=between(0, MAX_COUNT), required=True),
    option(
        "--start-time TIME",
        "a worker that is not ready after this time has failed [default: 10m]",
        type=duration,
        default=START_SECONDS,
    ),
    *JOB_OPTIONS,
    *LOG_OPTIONS,
)
# Seconds between the looks into the log of a worker that is not ready. They span the keeper's first minute.
_LOOK_SECONDS = (2, 2, 3, 5, 10, 15, 30)
_ONE_NODE = "a worker is one process on one node; --count says how many to keep"
# The options of `submit` that make no sense for a worker, each with the reason.
_REFUSED = {
    **dict.fromkeys(
        ("--array", "--each-line", "--max-running"), "the workers are alike; --count says how many to keep"
    ),
    **dict.fromkeys(("--copies", "--strategy", "--distributed"), _ONE_NODE),
    **dict.fromkeys(("--after", "--after-any"), "run shoal wait --job JOB before it"),
    "--retries": "a worker that ends is always replaced",
    "--publish": "the workers are published under the supervisor's NAME",
}


class _Supervise(Subcommand):
    def parser(self, name: str) -> Parser:
        parser = super().parser(name)
        for word, action in parser.options_by_word().items():
            if word in _REFUSED:
                action.help = argparse.SUPPRESS
        return parser

    def main(self, name: str, words: Sequence[str]) -> int:
        parser = self.parser(name)
        at = _position_of_name(parser, words)
        rest = [word for position, word in enumerate(words) if position != at]
        own = [word.partition("=")[0] for word in split_command(parser, rest)[0]]
        if "-h" in own or "--help" in own:
            parser.parse(["--help"])
        if refused := next((word for word in own if word in _REFUSED), None):
            parser.error(f"supervise takes no {refused}\n  hint: {_REFUSED[refused]}")
        # Without the name, the first word that is no option begins the command, as for `submit`.
        options = parse_job(_Supervise(_supervise, _OPTIONS).parser(name), rest)
        if at is None:
            parser.error("the workers need a NAME, before the command")
        options.publish = words[at]
        return _supervise(options)


def _position_of_name(parser: Parser, words: Sequence[str]) -> int | None:
    """Returns the position of the first word that is neither an option nor the value of one."""
    actions, position = parser.options_by_word(), 0
    while position < len(words) and words[position] != "--":
        if not words[position].startswith("-"):
            return position
        action = actions.get(words[position])
        position += 1 if action is None or action.nargs == 0 else 2
    return None


def _supervise(options: argparse.Namespace) -> int:
    name = options.publish
    check_name_and_count(name, options.count)

    def report(line: SupervisorEvent) -> None:
        if options.output == "json":
            output.write_json(
                {"at": time.time(), "name": name, "text": text_of(line), "warning": line.is_warning}, indent=None
            )
        elif line.is_warning:
            output.warn(f"{name}: {text_of(line)}")
        else:
            output.write(f"{time.strftime('%H:%M:%S')} {name}: {output.escaped(text_of(line))}")
        sys.stdout.flush()

    with Client(options.socket or None) as shoal:
        if not options.count:
            end_workers(shoal, name, report)
            return 0
        agent = JobClient(shoal.socket_path, AGENT_SECONDS)
        batch = _batch_of(agent, options)
        warned, is_read = set[str](), threading.Lock()

        def read_log(job: Job) -> None:
            """The workers are alike, so one log at a time is enough."""
            if is_read.acquire(blocking=False):
                with contextlib.suppress(ShoalError, OSError):
                    _pass_on_advice(job, name, report)
                is_read.release()

        def start(node: str | None, requirement: str, _labels: object) -> Job:
            request = {**batch.spec.request, **present(node=node, requirement=requirement or None)}
            queues = JobQueues(agent)
            job = enqueue(agent, queues, batch.but(spec=batch.spec.but(request=request)), None)
            for warning in log_in(agent, queues.own, request):
                if warning not in warned:
                    warned.add(warning)
                    report(Relayed(warning))
            in_thread(lambda: read_log(Job(job, shoal.socket_path)))
            return Job(job, shoal.socket_path)

        request, seconds = batch.spec.request, options.start_time
        if options.time is not None:  # it opens the nodes with a `max_time`
            request = {**request, "options": {"time_s": options.time}}
        loop = SupervisorLoop(
            shoal, Service(name, options.count, start_seconds=seconds), request=request, start=start, report=report
        )
        with explained(agent, request, "shoal supervise"), loop.running():
            try:
                signal.signal(signal.SIGTERM, _exit)
                loop.run_until_failure()
            except (KeyboardInterrupt, SystemExit):
                socket = ["--socket", options.socket] if options.socket else []
                line = shlex.join(["shoal", "supervise", name, "--count", "0", *socket])
                print(f"\nshoal: any workers of {name} run on; to end them: {line}", file=sys.stderr)
                raise


def _pass_on_advice(job: Job, name: str, report: Callable[[SupervisorEvent], None]) -> None:
    """Reports why a worker does not become ready, as for a wrong port. Its keeper says that only in the job's log."""
    for seconds in _LOOK_SECONDS:
        time.sleep(seconds)
        if job.tasks()[0]["state"] not in ("waiting", "running"):
            return
        if said := re.search(rf"shoal: the worker {re.escape(name)} (.*)", job.log()):
            if not said[1].startswith("is ready"):
                report(Relayed(f"job {job} {said[1]}"))
            return


def _exit(*_signal: object) -> None:
    sys.exit(0)


def _batch_of(agent: JobClient, options: argparse.Namespace) -> Batch:
    """Returns the job of a worker. The choice of nodes becomes its requirement, because each start names a node."""
    spec = job_spec(agent, options_of(options))
    request = {name: value for name, value in spec.request.items() if name not in ("node", "options")}
    terms = [f'node.id!="{agent.show(node).node_id}"' for node in avoided(spec.request)]
    if options.on is not None:
        terms.append(f'node.id="{agent.show(options.on).node_id}"')
    request |= present(requirement=all_of(options.require or "", ", ".join(terms)) or None)
    patterns = (os.path.expanduser(each or "") for each in (options.log, options.error_log))  # noqa: PTH111
    log, error_log = (check_log(os.fsencode(each)) for each in patterns)
    output.warn(*unread_directives(spec), *missing_program(spec))
    return Batch(spec=spec.but(request=request), log=log, error_log=error_log)


supervise: Subcommand = _Supervise(_supervise, (_NAME, *_OPTIONS))

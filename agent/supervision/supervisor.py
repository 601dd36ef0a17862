"""The public function `supervise`, with the checks of its arguments."""

from __future__ import annotations

import contextlib
import inspect
import sys
from collections.abc import Callable, Generator, Mapping
from typing import TYPE_CHECKING, Any, Unpack

from ...capabilities.values.checks import check_name
from ...capabilities.values.errors import ValueRefused
from ..client import requests
from ..client.client import Client
from ..client.values import Worker
from ..errors import BadArgument
from .events import SupervisorEvent
from .loop import SupervisorLoop
from .values import START_SECONDS, Service
from .wording import text_of
from .workers import end_workers

if TYPE_CHECKING:
    from datetime import timedelta
    from os import PathLike

    from ..client.hints import AnyRequirement, DemandKeywords

# Limit of the count. Each start is a thread, and one answer of the agent names no more free nodes.
MAX_COUNT = 1000
# Keywords by which the supervisor chooses a node. In a `partial`, they would be overridden or passed over.
_CHOOSING = ("publish", "node", "require", "requirement", "cpus", "memory", "gpus", "gpu_memory", "resources")


class Supervisor:
    """A running supervisor, as `supervise` yields it."""

    def __init__(self, loop: SupervisorLoop) -> None:
        self._loop = loop

    def wait(self, timeout: float | None = None) -> tuple[Worker, ...]:
        """Waits until `count` workers are ready, and returns them.

        Raises:
            DeadlinePassed: fewer are ready after `timeout` seconds. The hint has the last warning.
            AgentClosed: the block of `supervise` has ended.
        """
        return self._loop.wait(timeout)


@contextlib.contextmanager
def supervise(  # noqa: PLR0913 - the options of the command
    name: str,
    *,
    count: int,
    start: Callable[..., object] | None = None,
    require: AnyRequirement | None = None,
    requirement: AnyRequirement | None = None,
    start_time: str | float | timedelta = START_SECONDS,
    report: Callable[[str], object] | None = None,
    socket_path: str | PathLike[str] | None = None,
    **demand: Unpack[DemandKeywords],
) -> Generator[Supervisor]:
    """Keeps `count` workers of this user and name placed during the block. They outlive it; `count=0` ends them.

    `start` begins one worker, in a thread of its own. It gets the keywords `publish`, `node`, `require` and the
    amounts, which fit `submit` and `create_actor`. `node` is None when all nodes that fit are busy.

    `start_time`: a worker that is not ready by then has failed. `report` gets a line for each thing that is done; by
    default, the lines go to stderr.

    Raises:
        UsageError: an argument is wrong.
        Refused: `count` is 0, and another supervisor would start the workers again.
        Unreachable: no agent answers at the beginning.
    """
    check_name_and_count(name, count)
    seconds = requests.duration(start_time, "start_time")
    if not isinstance(seconds, int | float) or not seconds > 0:
        raise BadArgument(f"argument start_time: expected a time above 0, got {start_time!r}", path="start_time")
    require = requests.one_requirement(requirement, require)
    own = "" if require is None else requests.requirement_text(require)
    request, amounts = requests.demand(demand) | {"requirement": own}, dict(demand)
    if count:
        _check_start(start, amounts)

    def start_one(node: str | None, wanted: str, _labels: object) -> object:
        return start and start(publish=name, node=node, require=require if wanted == own else wanted, **amounts)

    def tell(line: SupervisorEvent) -> None:
        text = "".join(
            c if c.isprintable() else " " for c in f"{'warning: ' if line.is_warning else ''}{text_of(line)}"
        )
        if report is None:
            sys.stderr.write(f"shoal supervise {name}: {text}\n")
        else:
            report(text)

    with Client(socket_path) as shoal, contextlib.ExitStack() as stack:
        loop = SupervisorLoop(
            shoal, Service(name, count, start_seconds=seconds), request=request, start=start_one, report=tell
        )
        if count:
            stack.enter_context(loop.running())
        else:
            end_workers(shoal, name, tell)
        yield Supervisor(loop)


def check_name_and_count(name: object, count: object) -> None:
    try:
        check_name(name, "name")
    except ValueRefused as error:
        raise BadArgument(f"argument {error}", path="name") from None
    if type(count) is not int or not 0 <= count <= MAX_COUNT:
        raise BadArgument(f"argument count: expected a whole number from 0 to {MAX_COUNT}, got {count!r}", path="count")


def _check_start(start: Any, amounts: Mapping[str, object]) -> None:
    hint = "for example start=partial(submit, command), or start=partial(create_actor, Embedder)"
    if not callable(start):
        raise BadArgument(f"argument start: expected a function, got {type(start).__name__}", hint=hint, path="start")
    if inspect.iscoroutinefunction(start):
        raise BadArgument("argument start: expected a plain function, got an async one", hint=hint, path="start")
    if bound := [name for name in _CHOOSING if name in getattr(start, "keywords", ())]:
        hint = "give the requirement and the amounts to supervise, which chooses the node and passes them on"
        raise BadArgument(f"argument start: {bound[0]} is fixed in its partial", hint=hint, path="start")
    keywords = {"publish": "", "node": "", "require": "", **amounts}
    try:
        inspect.signature(start).bind(**keywords)
    except TypeError as error:
        text = f"argument start: it cannot be called with {', '.join(keywords)}: {error}"
        raise BadArgument(text, hint=hint, path="start") from None
    except ValueError:  # it has no signature
        return

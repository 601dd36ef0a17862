"""`shoal top`: shows members, load and events in the terminal."""

from __future__ import annotations

import argparse
import os
import queue
import sys
import threading
import time

from ...client.checked import CheckedClient
from ...errors import BadRequirement, NoPermission, ShoalError, UsageError
from ..columns import LIVE_STATES, column_named
from ..command import Parser, Subcommand, offer, seconds
from ..output import colours, write_json
from ..text import with_caret
from ..top.frame import frame
from ..top.screen import Screen
from ..top.state import LABELS, SHOWN, TopState
from .watch import LastSeen

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..output import TableRow

_EVERY_S = 2.0
_LEAST_S = 0.2
# Timeout in seconds for the agent's answer. It is short because key presses are not read during a call.
_TIMEOUT_S = 2.0
# Limit of events that wait to be shown.
_WAITING = 1000
_AGAIN_S = 1.0
# The columns of `shoal top`. No other command has `cpu` and `mem`.
_COLUMNS = {column.key: column for column in SHOWN}


def top(options: argparse.Namespace) -> int:
    if options.output != "json":
        _must_be_a_terminal()
    key: str = options.sort or ""
    name = key.removeprefix("-")
    column = _COLUMNS.get(name) or (column_named(name, "--sort") if name else None)
    state = TopState(column, reverse=key.startswith("-") if key else None, wanted=options.filter or "")
    client = CheckedClient(options.socket or None, timeout=_TIMEOUT_S)
    try:
        answer = _ask(client, state)
    except BadRequirement as error:
        raise with_caret(error, state.wanted) from None
    if options.output == "json":
        write_json({**answer, "nodes": state.in_order})
        return 0
    events: queue.Queue[str] = queue.Queue(_WAITING)
    # A daemon thread, because it waits for events without end and must not delay the exit.
    threading.Thread(target=_listen, args=(options.socket or None, events), daemon=True).start()
    with Screen(painted=colours()) as screen:
        _live(screen, state, lambda: _refresh(client, state), events, max(_LEAST_S, options.interval))
    return 0


def _must_be_a_terminal() -> None:
    term = os.environ.get("TERM", "")
    for stream, name in ((sys.stdin, "standard input"), (sys.stdout, "standard output")):
        if not stream.isatty():
            hint = "for a pipe or file, use shoal members --watch"
            raise UsageError(f"shoal top needs a terminal, but {name} is not a terminal", hint=hint)
    if term in ("", "dumb", "unknown"):
        what = f"the terminal type {term!r}" if term else "a terminal of unknown type (TERM is not set)"
        raise UsageError(f"shoal top cannot move the cursor on {what}", hint="set TERM, or use shoal members --watch")


def _live(screen: Screen, state: TopState, refresh: Callable[[], None], events: queue.Queue[str], every: float) -> None:
    """Runs the main loop until the user quits: draws, reads keys, and refreshes the data each `every` seconds."""
    asked_at, wanted = time.monotonic(), state.wanted
    while True:
        while not events.empty():
            state.add_event(events.get_nowait())
        screen.show(frame(state, *screen.size, time.strftime("%H:%M:%S")))
        for key in screen.wait(min(1.0, asked_at + every - time.monotonic())):
            if not state.press(key):
                return
        if state.wanted != wanted or (not state.paused and time.monotonic() >= asked_at + every):
            refresh()
            asked_at, wanted = time.monotonic(), state.wanted


def _refresh(client: CheckedClient, state: TopState) -> None:
    """Asks the agent again. After an error the old data stays, with a message."""
    try:
        _ask(client, state)
    except BadRequirement as error:
        state.problem = f"filter: {error.message}" + (f" ({error.hint})" if error.hint else "")
    except ShoalError as error:
        state.problem = f"NOT CURRENT: {error.message}"


def _ask(client: CheckedClient, state: TopState) -> TableRow:
    """Puts the current data into the state. Returns the answer of `members`."""
    answer = client.call("members", {"labels": sorted({*LABELS, *state.sort.labels}), "requirement": state.wanted})
    state.status = client.call("status")
    # The last load of a node that is gone is not shown.
    state.rows = [row if row["state"] in LIVE_STATES else {**row, "vitals": None} for row in answer["nodes"]]
    state.problem = "; ".join(answer["warnings"])
    return answer


def _listen(socket: str | None, events: queue.Queue[str]) -> None:
    """Puts each change into the queue as a line. Connects again when the connection is lost."""
    last_seen = LastSeen(painted=False)
    while True:
        try:
            for event in CheckedClient(socket, timeout=_TIMEOUT_S).events():
                for line in last_seen.lines(event):
                    if "nodes" not in event and not events.full():
                        events.put_nowait(line)
        except NoPermission:
            return
        except ShoalError:
            time.sleep(_AGAIN_S)


def _arguments(parser: Parser) -> None:
    by = f"sort by this column: {', '.join(_COLUMNS)}, or label:KEY; --sort=-KEY reverses it [default: cpu]"
    offer(parser.add_argument("--sort", metavar="KEY", help=by), _COLUMNS)
    parser.add_argument(
        "--filter", metavar="REQ", help="only nodes that satisfy this requirement, such as 'gpu_nvidia'"
    )
    parser.add_argument(
        "--interval", type=seconds, default=_EVERY_S, metavar="SECONDS", help=f"update interval [default: {_EVERY_S:g}]"
    )


COMMANDS = {"top": Subcommand(_arguments, top)}

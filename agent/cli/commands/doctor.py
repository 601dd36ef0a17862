"""`shoal doctor`: finds problems of a node and its cluster, and says what to do."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ...errors import NoPermission, Unreachable
from .. import output
from ..command import client, command
from ..demand import require_support
from ..output import TableRow
from ..parser import flag

_COLUMNS: Sequence[output.Column] = (
    ("CHECK", lambda row: row["check"]),
    ("STATE", lambda row: row["level"]),
    ("FOUND", lambda row: row["what"]),
)


@command(
    flag("--gpus", "instead, claim each free GPU of this node, and check that CUDA or HIP then sees only that one")
)
def doctor(options: argparse.Namespace) -> int:
    """Prints the findings and their remedies. Returns 1 if there is a problem or no agent answers, otherwise 0."""
    if options.gpus:
        return _try_gpus(options)
    answer = _answer(options)
    if options.output == "json":
        output.write_json(answer)
    else:
        output.write_table(answer["findings"], _COLUMNS)
        todo = dict.fromkeys((finding["check"], finding["todo"]) for finding in answer["findings"] if finding["todo"])
        if todo:
            output.write("\nwhat to do")
        for check, what in todo:
            output.write(output.printable(f"  {check}: {what}"))
    return 0 if answer["well"] else 1


def _try_gpus(options: argparse.Namespace) -> int:
    from .resources.gpu_trial import trial, write_report

    shoal = client(options)
    require_support(shoal, "shoal doctor --gpus")
    answer = trial(shoal)
    (output.write_json if options.output == "json" else write_report)(answer)
    return 0 if answer["well"] else 1


def _answer(options: argparse.Namespace) -> TableRow:
    try:
        return client(options).doctor()
    except (Unreachable, NoPermission) as error:
        todo = error.hint or "start an agent with shoal run"
        finding = {"check": "agent", "level": "problem", "what": error.message, "todo": todo}
        return {"well": False, "findings": [finding]}

"""Commands that reserve memory and GPUs of a node for a limited time: claim, renew, release, claims."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence

from ....capabilities.values.phrases import short_id
from ...errors import Refused, UsageError
from .. import output
from ..command import FORMATS, ask, client, command
from ..output import Answer, TableRow
from ..parser import duration, flag, option, positional, positive

# The limit of 1h repeats `GROUP_TTL_SECONDS` of the claims ledger, which client commands do not import.
_TTL = "duration of the claim, such as 30s or 1h; more than 1h needs admin permission (sudo)"
_ID_AND_NODE = (
    positional("id", "id of the claim; shoal claims lists the ids", metavar="ID", ask=("claims", "claims", "claim_id")),
    positional("node", "node that granted the claim [default: this node]", nargs="?", metavar="NODE"),
)


def _device(text: str) -> int | str:
    if text.isdecimal() and len(text) <= 4:
        return int(text)
    if not text.startswith(("GPU-", "MIG-")):
        raise argparse.ArgumentTypeError(f"expected the index of a GPU, such as 0, or its uuid (GPU-...), got {text!r}")
    return text


@command(
    positional("node", "node to claim; it must answer within 5 s [default: this node]", nargs="?", metavar="NODE"),
    option("--id ID", "id for the claim; repeating a request with the same id claims only once [default: a new id]"),
    option("--memory AMOUNT", "memory to reserve, such as 4GiB"),
    option("--gpus N", "number of GPUs to reserve; the node chooses them", type=positive),
    option("--gpu GPU", "reserve the GPU with this index or uuid; repeatable", type=_device, action="append"),
    option("--ttl TIME", f"{_TTL} [default: 60s]", type=duration, default=60.0),
    flag("--hold", "make a short hold: it ends after 15 s unless shoal renew confirms it"),
    option("--require REQ", "grant the claim only if the node satisfies this requirement"),
    option("--note TEXT", "purpose of the claim"),
)
def claim(options: argparse.Namespace) -> int:
    """Claims memory and GPUs. If the node refuses, reports its reason and exits with the code of `Refused`."""
    if options.gpu and options.gpus:
        raise UsageError("give --gpus or --gpu, not both")
    wanted: Answer = {
        "ttl_s": int(options.ttl),
        "hold": options.hold,
        "memory_mb": options.memory,
        "gpus": options.gpu or options.gpus,
        "requirement": options.require,
        "note": options.note,
    }
    answer = client(options).claim(options.id or os.urandom(8).hex(), node=options.node, **wanted)
    if answer["granted"]:
        output.write_outcome(options.output, answer, _granted(answer))
        return 0
    output.write_outcome(options.output, answer)
    return output.report(Refused(output.printable(f"{answer['name']} refused the claim: {answer['reason']}")))


@command(*_ID_AND_NODE, option("--ttl TIME", f"{_TTL} [default: the claim's current duration]", type=duration))
def renew(options: argparse.Namespace) -> None:
    ttl = None if options.ttl is None else int(options.ttl)
    answer = client(options).renew(options.id, node=options.node, ttl_s=ttl)
    output.write_outcome(options.output, answer, _granted(answer))


@command(*_ID_AND_NODE)
def release(options: argparse.Namespace) -> None:
    """Releases a claim. Also succeeds if the claim has already ended."""
    answer = ask(options, "release", claim_id=options.id, node=options.node)
    missing = f"{answer['name']} has no claim {options.id}: it has ended, or is on another node (shoal release ID NODE)"
    output.write_outcome(
        options.output, answer, f"{options.id} released" if answer["released"] else output.printable(missing)
    )


@command(
    positional("node", "node whose claims are listed [default: this node]", nargs="?", metavar="NODE"), formats=FORMATS
)
def claims(options: argparse.Namespace) -> None:
    answer = ask(options, "claims", node=options.node)
    rows = [{**row, "name": row["claim_id"]} for row in answer["claims"]]
    output.write_rows(answer, rows, options.output, _COLUMNS)


def _granted(answer: TableRow) -> str:
    resources = ", ".join(part for part in (_memory(answer), _gpus(answer)) if part)
    left = output.age(round(answer["expires_s"]) * 1000)
    return (
        f"{output.printable(answer['claim_id'])} holds {resources or 'no resources'} of"
        f" {output.printable(answer['name'])} for {left}, fence {answer['fence']}"
    )


def _memory(row: TableRow) -> str:
    return output.amount(row["memory_mb"]) if row["memory_mb"] else ""


def _gpus(row: TableRow) -> str:
    return "GPU " + ",".join(map(str, row["gpus"])) if row["gpus"] else ""


_COLUMNS: Sequence[output.Column] = (
    ("CLAIM", lambda row: row["claim_id"]),
    ("STATE", lambda row: row["state"]),
    ("MEMORY", lambda row: _memory(row) or "-"),
    ("GPUS", lambda row: ",".join(map(str, row["gpus"])) or "-"),
    ("ENDS", lambda row: output.age(round(row["expires_s"]) * 1000)),
    ("FENCE", lambda row: row["fence"]),
    ("UID", lambda row: row["uid"]),
    ("HOLDER", lambda row: short_id(row["holder"])),
    ("NOTE", lambda row: row["note"]),
)

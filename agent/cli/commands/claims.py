"""Commands that reserve memory and GPUs of a node for a limited time: claim, renew, release, claims."""

from __future__ import annotations

import argparse
import os

from ...errors import Refused
from .. import output
from ..command import FORMATS, Parser, Subcommand, agent, ask, duration, offer, positive

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any


def claim(options: argparse.Namespace) -> int:
    """Claims memory and GPUs. If the node refuses, reports its reason and exits with the code of `Refused`."""
    wanted: dict[str, Any] = {
        "ttl_s": int(options.ttl),
        "hold": options.hold,
        "memory_mb": options.memory,
        "gpus": options.gpu or options.gpus,
        "requirement": options.require,
        "note": options.note,
    }
    answer = agent(options).claim(options.id or os.urandom(8).hex(), node=options.node, **wanted)
    if answer["granted"]:
        output.write_outcome(options.output, answer, _granted(answer))
        return 0
    if options.output == "json":
        output.write_json(answer)
        return Refused.exit_code
    raise Refused(f"{output.plain(answer['name'])} refused the claim: {output.plain(answer['reason'])}")


def renew(options: argparse.Namespace) -> int:
    ttl = None if options.ttl is None else int(options.ttl)
    answer = agent(options).renew(options.id, node=options.node, ttl_s=ttl)
    output.write_outcome(options.output, answer, _granted(answer))
    return 0


def release(options: argparse.Namespace) -> int:
    """Releases a claim. It is no error if the claim has ended already."""
    answer = ask(options, "release", claim_id=options.id, node=options.node)
    text = "released" if answer["released"] else "had already ended"
    output.write_outcome(options.output, answer, f"{options.id} {text}")
    return 0


def claims(options: argparse.Namespace) -> int:
    answer = ask(options, "claims", node=options.node)
    rows = [{**held, "name": held["claim_id"]} for held in answer["claims"]]
    output.write_rows(answer, rows, options.output, _COLUMNS)
    return 0


def _granted(answer: Mapping[str, Any]) -> str:
    held = ", ".join(part for part in (_memory(answer), _gpus(answer)) if part)
    left = output.age(round(answer["expires_s"]) * 1000)
    return (
        f"{output.plain(answer['claim_id'])} holds {held or 'no resources'} of"
        f" {output.plain(answer['name'])} for {left}, fence {answer['fence']}"
    )


def _memory(row: Mapping[str, Any]) -> str:
    return output.amount(row["memory_mb"]) if row["memory_mb"] else ""


def _gpus(row: Mapping[str, Any]) -> str:
    return "GPU " + ",".join(map(str, row["gpus"])) if row["gpus"] else ""


_COLUMNS: Sequence[output.Column] = (
    ("CLAIM", lambda row: row["claim_id"]),
    ("STATE", lambda row: row["state"]),
    ("MEMORY", lambda row: _memory(row) or "-"),
    ("GPUS", lambda row: ",".join(map(str, row["gpus"])) or "-"),
    ("ENDS", lambda row: output.age(round(row["expires_s"]) * 1000)),
    ("FENCE", lambda row: row["fence"]),
    ("UID", lambda row: row["uid"]),
    ("HOLDER", lambda row: row["holder"][:12]),
    ("NOTE", lambda row: row["note"]),
)


def _device(text: str) -> int | str:
    if text.isdecimal() and len(text) <= 4:
        return int(text)
    if not text.startswith(("GPU-", "MIG-")):
        raise argparse.ArgumentTypeError(f"expected the index of a GPU, such as 0, or its uuid (GPU-...), not {text!r}")
    return text


# The limit of 1h repeats `GROUP_TTL_SECONDS` of the claims ledger, which client commands do not import.
_TIMES = "duration of the claim, such as 30s or 1h; more than 1h needs sudo"


def _claim_arguments(parser: Parser) -> None:
    parser.add_argument(
        "node",
        nargs="?",
        metavar="NODE",
        help="node to claim; another node must answer within 5 s [default: this node]",
    )
    parser.add_argument(
        "--id",
        metavar="ID",
        help="id for the claim; repeating a request with the same id claims only once [default: a new id]",
    )
    parser.add_argument("--memory", metavar="AMOUNT", help="memory to reserve, such as 4GiB [default: none]")
    parser.add_argument(
        "--gpus", type=positive, metavar="N", help="number of GPUs to reserve; the node chooses them [default: none]"
    )
    one = "reserve the GPU with this index or uuid; may be repeated"
    parser.add_argument("--gpu", type=_device, action="append", metavar="GPU", help=one)
    parser.add_argument("--ttl", type=duration, default=60.0, metavar="TIME", help=f"{_TIMES} [default: 60s]")
    parser.add_argument("--hold", action="store_true", help="reserve for only 15 s, until the first renewal")
    parser.add_argument(
        "--require", metavar="REQ", help="grant the claim only if the node satisfies this requirement [default: none]"
    )
    parser.add_argument("--note", metavar="TEXT", help="purpose of the claim [default: empty]")


def _renew_arguments(parser: Parser) -> None:
    _id_and_node(parser)
    parser.add_argument(
        "--ttl", type=duration, metavar="TIME", help=f"{_TIMES} [default: the claim's current duration]"
    )


def _id_and_node(parser: Parser) -> None:
    about = "id of the claim; shoal claims lists the ids"
    offer(parser.add_argument("id", metavar="ID", help=about), ask=("claims", "claims", "claim_id"))
    parser.add_argument("node", nargs="?", metavar="NODE", help="the claimed node [default: this node]")


def _node(parser: Parser) -> None:
    parser.add_argument("node", nargs="?", metavar="NODE", help="node whose claims are listed [default: this node]")


COMMANDS = {
    "claim": Subcommand(_claim_arguments, claim),
    "renew": Subcommand(_renew_arguments, renew),
    "release": Subcommand(_id_and_node, release),
    "claims": Subcommand(_node, claims, formats=FORMATS),
}

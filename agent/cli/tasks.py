"""Command-line arguments of a placement: the task (as words, flags or a file) and the options for choosing nodes."""

from __future__ import annotations

import argparse
import os

from ..errors import UsageError
from .command import Parser, offer, positive, present, whole
from .output import warn
from .task_file import task_from

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


# Backends that `--prefer` accepts. Any other text is a requirement.
BACKENDS = ("mlx", "llama.cpp", "ollama", "apple-foundation-models", "cuda", "rocm", "metal")
_PICKS = ("best", "two_choices", "spread")
# The rules that `--without` can switch off: the same as in `placement.wire.requests`, which is not imported here.
RULES = (
    "pressure_guard", "battery_guard", "thermal_guard", "failure_memory", "empirical_peak", "weighted_gpu",
    "weighted_turboquant", "verified_unified_bonus", "psi", "load", "skew", "network_class", "fast_link",
    "storage", "soft_failures", "by_score", "warmth",
)  # fmt: skip
# Endings and beginnings of a word that is probably the mistyped name of a task file.
_FILE_ENDINGS = (".toml", ".json", ".yaml", ".yml")
_PATH_BEGINNINGS = ("/", "./", "../", "~")
# The same limits as in `placement.request.options`, which is not imported here. The agent checks them too.
_MOST_WEIGHT = 1000
_MOST_SKEW = 64


def declare_work(parser: Parser) -> None:
    """Adds the arguments that describe the kind of work."""
    parser.add_argument("task", nargs="*", help="what to run, in words")
    parser.add_argument("--file", metavar="FILE", help="read the task from this TOML or JSON file; - is standard input")
    parser.add_argument(
        "--class",
        dest="workload_class",
        metavar="NAME",
        help="class of work, such as go-build [default: inferred from the description]",
    )
    parser.add_argument("--literally", action="store_true", help="infer nothing from the description")


def declare_task(parser: Parser) -> None:
    """Adds everything that a task can ask for, except `--prefer`, which `declare_options` adds."""
    declare_work(parser)
    parser.add_argument("--tool", action="append", metavar="NAME", help="a program that the node must have; repeatable")
    parser.add_argument(
        "--min-free-ram",
        metavar="AMOUNT",
        help="free memory that the node must have, such as 4GiB [default: depends on the class of work]",
    )
    parser.add_argument("--memory", metavar="AMOUNT", help="memory that the task will take")
    parser.add_argument("--context", type=positive, metavar="TOKENS", help="length of a model's context")
    parser.add_argument("--turboquant", action="store_true", default=None, help="prefer TurboQuant for long contexts")
    parser.add_argument(
        "--require", metavar="REQ", help="requirement that the node must satisfy, such as 'gpu_vram_mb>=20GiB'"
    )


def declare_options(parser: Parser, *, placing: bool) -> None:
    """Adds the options that `find`, `explain` and `place` share. With `placing`, also adds the options of `place`."""
    preference = "a requirement that nodes should preferably satisfy"
    preference = f"a backend ({', '.join(BACKENDS)}), or {preference}" if placing else preference
    add = parser.add_argument
    add("--count", type=positive, metavar="N", help="number of nodes to choose; fails if fewer fit [default: 1]")
    add("--strict", action="store_true", default=None, help="leave out suspected nodes")
    add("--avoid", action="append", metavar="NODE", help="leave out this node; repeatable")
    spread = "spread the nodes over the values of a label; counts per value differ by at most SKEW [default SKEW: 1]"
    add("--spread", metavar="LABEL[:SKEW]", help=spread)
    add("--anti-affinity", metavar="LABEL", help="choose nodes that all have different values of this label")
    placed = "a node that already runs this work and counts for --spread and --anti-affinity; repeatable"
    add("--placed", action="append", metavar="NODE", help=placed)
    prefer = f"{preference}; a negative weight avoids such nodes: --prefer=-5:REQ; repeatable"
    add("--prefer", action="append", metavar="[WEIGHT:]REQ", help=prefer)
    local = "choose the local node unless another node's score is higher by more than MARGIN"
    add("--prefer-local", type=positive, metavar="MARGIN", help=local)
    add("--fallback", action="append", metavar="REQ", help="requirement to try instead if no node fits; repeatable")
    key = "order the nodes by a hash of KEY instead of by load, so that all callers get the same order"
    add("--key", metavar="KEY", help=key)
    if placing:
        _declare_ranking(parser)


def _declare_ranking(parser: Parser) -> None:
    """Adds the options that decide how `place` ranks and picks the nodes that fit."""
    add = parser.add_argument
    pick = "how to pick among the nodes that fit: best, two_choices or spread [default: best]"
    offer(add("--pick", metavar="WAY", help=pick), _PICKS)
    seed = "random seed that breaks ties; reuse the seed of an earlier answer to repeat it [default: a new seed]"
    add("--seed", type=_seed, metavar="N", help=seed)
    add("--rank", choices=("banded", "exact"), help="method for ranking the nodes [default: banded]")
    add("--score", choices=("weighted", "documented"), help="formula of the fit score [default: weighted]")
    off = f"switch off one rule; repeatable: {', '.join(RULES)}"
    offer(add("--without", action="append", metavar="RULE", help=off), RULES)


def task_arguments(options: argparse.Namespace) -> dict[str, Any]:
    """Builds the arguments `task`, `options` and `policy` of the `place` call. Flags override the task file.

    Raises:
        UsageError: no task was given, the task file is missing or invalid, or a flag is invalid.
    """
    task = _task(options)
    selection, policy = _table(task, "options"), _table(task, "policy")
    preferences: list[str] = options.prefer or []
    options.prefer = [preference for preference in preferences if preference not in BACKENDS]
    task |= present(min_free_ram_mb=options.min_free_ram, memory_request_mb=options.memory)
    task |= present(context_tokens=options.context, prefers_turboquant=options.turboquant, requirement=options.require)
    _describe(task, options, [preference for preference in preferences if preference in BACKENDS])
    if not task:
        raise UsageError(
            "no task was given", hint="say what to run, in words or with flags: shoal place 'run a 7b model'"
        )
    policy |= present(rank=options.rank, score=options.score)
    _add(policy, "without", options.without)
    return {"task": task, "options": {**selection, **option_arguments(options)}, "policy": policy}


def work_argument(options: argparse.Namespace) -> dict[str, Any]:
    """Builds the `task` argument of the calls `observe`, `fail` and `override`; empty if no work was described."""
    task = _task(options)
    for table in ("options", "policy"):
        task.pop(table, None)
    if options.file is not None and not task:
        raise UsageError(f"{options.file} does not name any work")
    _describe(task, options, getattr(options, "prefer", None) or [])
    return task


def option_arguments(options: argparse.Namespace) -> dict[str, Any]:
    """Returns the argument `options` of a find or placement."""
    names = ("count", "strict", "avoid", "prefer_local", "pick", "seed", "key")
    chosen = present(**{name: getattr(options, name, None) for name in names})
    if options.spread is not None:
        label, _, skew = options.spread.partition(":")
        chosen["spread"] = {"label": label, "max_skew": _skew(skew), "placed": options.placed or []}
    if options.anti_affinity is not None:
        chosen["anti_affinity"] = {"label": options.anti_affinity, "apart_from": options.placed or []}
    if options.placed and options.spread is None and options.anti_affinity is None:
        raise UsageError("--placed needs --spread or --anti-affinity")
    if options.prefer:
        chosen["prefer"] = [_preference(text) for text in options.prefer]
    if options.fallback:
        chosen["fallbacks"] = options.fallback
    return chosen


def _describe(task: dict[str, Any], options: argparse.Namespace, backends: list[str]) -> None:
    task.update(present(workload_class=options.workload_class, infer=False if options.literally else None))
    _add(task, "required_tools", getattr(options, "tool", None))
    _add(task, "preferred_backends", backends)


def _task(options: argparse.Namespace) -> dict[str, Any]:
    """Returns the fields of the task from the words or the file; empty if neither is given.

    Only `--file` names a file. Guessing by the extension is unsafe: `job.yaml` would be taken as a description, and its
    constraints ignored.
    """
    words: list[str] = options.task
    if options.file is not None:
        if words:
            raise UsageError("the task is given twice: as words and as --file", hint="leave one of them out")
        return task_from(options.file)
    if not words:
        return {}
    text = " ".join(words)
    if not text.strip():
        # Empty text probably comes from an unset variable. It must not mean all work.
        raise UsageError("the task is empty", hint="say what to run, or omit the empty argument")
    if words[0] == "-" or os.path.lexists(words[0]):
        from shlex import quote

        # Quotes do not help a single word: the shell removes them.
        words_hint = (
            f"for a description, put it in quotes: {quote(text)}"
            if len(words) > 1
            else "for a description, use more than one word"
        )
        raise UsageError(
            f"{words[0]} names"
            f" {'standard input' if words[0] == '-' else 'a file'}, but a task"
            " description was expected",
            hint=f"for a task file: --file {quote(words[0])}; {words_hint}",
        )
    if len(words) == 1 and (text.lower().endswith(_FILE_ENDINGS) or text.startswith(_PATH_BEGINNINGS)):
        # Only a warning: `fix pyproject.toml` is a valid description.
        warn(f"there is no file {text}, so it is used as the task description")
    return {"description": text}


def _preference(text: str) -> dict[str, Any]:
    """Parses `REQ` or `WEIGHT:REQ`. The forms cannot be confused, because no label key begins with a digit."""
    number, colon, requirement = text.partition(":")
    digits = number[1:] if number[:1] == "-" else number
    if not (colon and digits.isascii() and digits.isdigit()):
        return {"requirement": text}
    weight = whole(digits)
    if weight is None or weight > _MOST_WEIGHT:
        raise UsageError(f"--prefer: expected a weight from -{_MOST_WEIGHT} to {_MOST_WEIGHT}, not {number!r}")
    return {"requirement": requirement, "weight": -weight if number[0] == "-" else weight}


def _skew(text: str) -> int:
    if not text:
        return 1
    skew = whole(text)
    if skew is None or skew > _MOST_SKEW:
        raise UsageError(f"--spread: expected LABEL:SKEW with a whole number up to {_MOST_SKEW}, not {text!r}")
    return skew


def _seed(text: str) -> int:
    seed = whole(text)
    if seed is None or seed >= 1 << 64:
        raise argparse.ArgumentTypeError(f"expected a whole number of at least 0, not {text!r}")
    return seed


def _table(task: dict[str, Any], name: str) -> dict[str, Any]:
    """Pops the sub-table `name` from the parsed task, and returns it; empty if there is none."""
    table: dict[str, Any] = task.pop(name, None) or {}
    if not hasattr(table, "keys"):
        raise UsageError(f"{name}: expected a table")
    return dict(table)


def _add(into: dict[str, Any], name: str, values: list[str] | None) -> None:
    """Appends flag values to the list `into[name]`, which may already hold values from the task file."""
    if values:
        held: Any = into.get(name)
        into[name] = [*held, *values] if isinstance(held, list) else values

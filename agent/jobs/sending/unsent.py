"""Sorts the absolute paths into the user's folder that a job spells out.

A path to a file that stays at home must not lead into the job's copy. One to a file that travels must, or the job would
use the node's own. So a job is refused if it has such a path where `relocate` cannot change it.
"""

from __future__ import annotations

import contextlib
import enum
import os
import re
from collections.abc import Iterator, Sequence

from ...errors import UsageError
from ..keeper.started_script import find_started_script
from ..model.spec import FileSet, JobSpec, with_task_value
from .choosing import Selection
from .paths import absolute_paths_in, is_within, lineage, name_of, parent_of, path_in, relocate, strip_root

_MAX_SCRIPT_BYTES = 1 << 20
_COMMENT = re.compile(rb"(?m)(^|[ \t;])#.*|^[ \t]*(//|-- ).*")
_DOCSTRING = re.compile(rb"""(?ms)(\A|[:\n])[ \t]*\n?^[ \t]*r?("{3}|'{3}).*?\2""")
# A path neither begins after one of these characters, nor ends before one.
_PATH_CHARACTER = rb"[\w.@%+~\x80-\xff-]"
# Matches the rest of a path, and then the start of a variable or a pattern, which makes its last part unknown.
_REST_OF_PATH = rb"(?P<rest>(?:/%s*)*+)(?!%s)(?P<unknown>[$*?{\[])?" % (_PATH_CHARACTER, _PATH_CHARACTER)


class _Fate(enum.Enum):
    TRAVELS = enum.auto()
    STAYS_HOME = enum.auto()
    UNAFFECTED = enum.auto()
    """`--send` and `--fetch` do not cover the path, or it names nothing yet."""


def find_unsent(
    spec: JobSpec, files: FileSet, selection: Selection, task_values: Sequence[bytes], script: bytes
) -> list[bytes]:
    """Returns `FileSet.unsent`. Raises UsageError for a path that would miss the copy.

    `task_values` are what `{}` stands for in an array, and `script` is the text of a batch script, if the job has one.
    """
    roots = files.roots

    def fate_of(path: bytes, fetch: Sequence[bytes]) -> _Fate:
        if (name := name_of(path, *roots)) is None or not is_within(name, (*files.send, *fetch)):
            return _Fate.UNAFFECTED
        if selection.has(name) or is_within(name, fetch):
            return _Fate.TRAVELS
        if not selection.left_out.isdisjoint(lineage(name)) or os.path.lexists(os.path.join(files.root, name)):
            return _Fate.STAYS_HOME
        return _Fate.UNAFFECTED

    templates = {path_in(word) for word in spec.arguments if task_values and b"{}" in word}
    fixed = set(absolute_paths_in(spec.arguments, spec.variables)) - templates
    unsent = [name_of(path, *roots) or b"" for path in fixed if fate_of(path, files.fetch) is _Fate.STAYS_HOME]
    # A template stands for all tasks, because a list of their paths would travel with each of them.
    for template in templates:
        examples: dict[_Fate, bytes] = {}
        for value in task_values:
            if (path := with_task_value(template, value))[:1] == b"/":
                own_fetch = [name_of(with_task_value(name, value), *roots) or name for name in files.fetch]
                examples.setdefault(fate_of(path, own_fetch), path)
        if _Fate.STAYS_HOME in examples and _Fate.TRAVELS in examples:
            home, copied = os.fsdecode(examples[_Fate.STAYS_HOME]), os.fsdecode(examples[_Fate.TRAVELS])
            hint = "add a --send for such files, or submit two arrays"
            raise UsageError(f"{{}} stands for {copied}, which travels, and for {home}, which does not", hint=hint)
        if _Fate.STAYS_HOME in examples:
            unsent.append(template)
    refuse_paths_that_miss_copy(spec, files.replace(unsent=unsent), selection, script)
    return unsent


def refuse_paths_that_miss_copy(spec: JobSpec, files: FileSet, selection: Selection, script: bytes) -> None:
    """Raises UsageError if the command or its script spells out a path that travels, and `relocate` misses it."""
    links_out = selection.links_out()
    results = [parent_of(name.partition(b"{}")[0]) if b"{}" in name else name for name in files.fetch]

    def travels(name: bytes) -> bool:
        if name == b".":
            return b"." in files.send
        if selection.has(name):
            return links_out.isdisjoint(lineage(name)) and is_within(name, (*files.send, *files.fetch))
        is_new = selection.left_out.isdisjoint(lineage(name)) and not os.path.lexists(os.path.join(files.root, name))
        return is_within(name, {*results} - {b"."}) or (is_new and b"." in results)

    pattern = _pattern_for_paths_in(files.roots)
    for where, text in _texts_of(spec, files, script):
        for found in pattern.finditer(_COMMENT.sub(b"", text)):
            rest = parent_of(found["rest"]) if found["unknown"] else found["rest"]
            if (name := name_of(b"." + rest, files.root)) is not None and travels(name):
                problem = f"{where} has the path {os.fsdecode(found[0])}, which leads to the node's own files"
                raise UsageError(problem, hint=f"the job runs in a copy, so write a relative path: {os.fsdecode(name)}")


def _pattern_for_paths_in(roots: Sequence[bytes]) -> re.Pattern[bytes]:
    homes = [os.path.expanduser(b"~"), os.path.realpath(os.path.expanduser(b"~"))]
    spellings = [*map(re.escape, roots)]
    rests = (rest for root in roots if (rest := strip_root(root, homes)) is not None)
    spellings += (rb"(?:~|\$HOME|\$\{HOME\})" + (b'"?/' + re.escape(rest) if rest else b"") for rest in rests)
    return re.compile(
        rb"(?<!%s)(?<![/})])(?:%s)(?:\"(?=/))?%s" % (_PATH_CHARACTER, b"|".join(spellings), _REST_OF_PATH)
    )


def _texts_of(spec: JobSpec, files: FileSet, script: bytes) -> Iterator[tuple[str, bytes]]:
    """Yields the texts in which no path is changed, each after the words that name it for the user."""
    moved, _ = relocate(files, b"copy", spec.arguments, {})
    for word, text in zip(spec.arguments, moved, strict=True):
        path = path_in(word)
        is_one_path = path[:1] == b"/" and (b"{}" in path or (b"\0" not in path and os.path.lexists(path)))
        if not is_one_path:
            yield "the command", text
    name = find_started_script(spec.arguments, spec.directory)
    if name and not script:
        with contextlib.suppress(OSError), open(os.path.join(spec.directory, name), "rb") as file:
            script = file.read(_MAX_SCRIPT_BYTES)
    yield os.fsdecode(name) or "the script", _DOCSTRING.sub(b"", script) if name.endswith(b".py") else script

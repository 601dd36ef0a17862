"""Finds the absolute paths of a job that lead to files which are not sent, and so must not lead into its copy."""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence

from ...errors import UsageError
from ..model.spec import FileSet, JobSpec, with_task_value
from .choosing import Selection
from .paths import absolute_paths_in, is_within, name_of, path_in


def find_unsent(spec: JobSpec, files: FileSet, selection: Selection, task_values: Sequence[bytes]) -> list[bytes]:
    """Returns `FileSet.unsent`. `task_values` are what `{}` stands for in an array. Raises UsageError."""
    roots, left_out = files.roots, set(selection.left_out)

    def stays_home(path: bytes, fetch: Sequence[bytes]) -> bool | None:
        """Returns True if the path's file is left out, and False if it is sent or fetched.

        Returns None for a path that `--send` and `--fetch` do not cover, or that names nothing yet.
        """
        if (name := name_of(path, *roots)) is None or not is_within(name, (*files.send, *fetch)):
            return None
        if selection.has(name) or is_within(name, fetch):
            return False
        is_left_out = not left_out.isdisjoint(itertools.accumulate(name.split(b"/"), os.path.join))
        return is_left_out or os.path.lexists(os.path.join(files.root, name)) or None

    templates = {path_in(word) for word in spec.arguments if task_values and b"{}" in word}
    fixed = set(absolute_paths_in(spec.arguments, spec.variables)) - templates
    unsent = [name for path in fixed if stays_home(path, files.fetch) and (name := name_of(path, *roots))]
    # A template stands for all tasks, because a list of their paths would travel with each of them.
    for template in templates:
        examples: dict[bool | None, bytes] = {}
        for value in task_values:
            if (path := with_task_value(template, value))[:1] == b"/":
                own_fetch = [name_of(with_task_value(name, value), *roots) or name for name in files.fetch]
                examples.setdefault(stays_home(path, own_fetch), path)
        if True in examples and False in examples:
            home, copied = os.fsdecode(examples[True]), os.fsdecode(examples[False])
            hint = "add a --send for such files, or submit two arrays"
            raise UsageError(f"{{}} stands for {copied}, which travels, and for {home}, which does not", hint=hint)
        if True in examples:
            unsent.append(template)
    return unsent

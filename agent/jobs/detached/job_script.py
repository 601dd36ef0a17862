"""The files of a job's script on the node that runs it.

The script as it was submitted is saved in the queue's folder. A script that must find the files beside it also gets a
hidden copy beside the original. The original would not do: it may be rewritten before the interpreter has read it, and
`multiprocessing` reads it again for each child.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Sequence

from ..keeper.in_place import command_to_run_script_at_original_path, is_executable_with_content, reads_only_saved_copy
from ..model.hidden_scripts import new_hidden_path
from ..model.spec import IN_PLACE_VARIABLE
from .runner_messages import PrepareCopy

SCRIPT_SUFFIX = ".script"
# The file with this suffix lists the hidden copies, so that a runner can remove them after the keeper was killed.
_LIST_SUFFIX = ".beside"


class JobScriptFiles:
    """The files of one copy of a job. `base_path` plus a suffix is the path of each that is in the queue's folder."""

    def __init__(self, base_path: str, request: PrepareCopy) -> None:
        """Saves the job's script, if it has one. Raises OSError."""
        self._base_path = base_path
        self._request = request
        self._saved_path = os.fsencode(base_path + SCRIPT_SUFFIX)
        self._has_hidden_copies = False
        if request.script:
            _create_file(self._saved_path, request.script, 0o700)

    def prepare_command(self, arguments: Sequence[bytes]) -> Sequence[bytes]:
        """Returns the command that runs the script as it was submitted. Call it in the job's directory."""
        text, index = self._request.script, self._request.script_at
        if not text:
            return arguments
        original, path = arguments[index], self._saved_path
        if IN_PLACE_VARIABLE in self._request.variables and os.path.isfile(original) and os.access(original, os.X_OK):
            in_place = command_to_run_script_at_original_path(arguments, index, text, self._saved_path)
            if in_place and reads_only_saved_copy(arguments[:index]):
                return in_place
            is_unchanged = is_executable_with_content(original, text)
            # A worker may run for months, and should not clutter its folder for that long.
            if in_place and is_unchanged and self._request.terms.publish:
                return in_place
            try:
                path = self._create_hidden_copy(original)
            except OSError:
                if in_place and is_unchanged:
                    return in_place
        return [*arguments[:index], path, *arguments[index + 1 :]]

    def _create_hidden_copy(self, original: bytes) -> bytes:
        """Returns the path of a new copy beside the original. Raises OSError, as in a read-only folder.

        A link gets a link to a copy beside its target, because some scripts resolve their path, and others do not.
        """
        target = os.path.realpath(original)
        path = new_hidden_path(original)
        real_path = new_hidden_path(target) if os.path.islink(original) else os.path.realpath(path)
        paths = dict.fromkeys((real_path, os.path.join(os.getcwdb(), path)))
        _create_file(os.fsencode(self._base_path + _LIST_SUFFIX), b"\0".join(paths), 0o600)
        self._has_hidden_copies = True
        _create_file(real_path, self._request.script, stat.S_IMODE(os.stat(target).st_mode) & 0o755 | 0o500)
        if os.path.islink(original):
            os.symlink(real_path, path)
        return path

    def remove_hidden_copies(self) -> None:
        if self._has_hidden_copies:
            remove_hidden_copies(self._base_path)


def remove_hidden_copies(base_path: str) -> None:
    """Removes the copies of a job's script from the user's folders. Errors are ignored."""
    with contextlib.suppress(OSError):
        with open(base_path + _LIST_SUFFIX, "rb") as listing:
            paths = listing.read().split(b"\0")
        for path in paths:
            with contextlib.suppress(OSError):
                os.unlink(path)
        os.unlink(base_path + _LIST_SUFFIX)


def _create_file(path: bytes, content: bytes, mode: int) -> None:
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.write(content)

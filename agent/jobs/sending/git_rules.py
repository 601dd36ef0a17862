"""Asks git what it ignores in a folder. If git cannot say, nothing is sent, because secrets may be among it."""

from __future__ import annotations

import os
import shutil
import subprocess

from ...errors import UsageError

_LISTING = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
# A hook of git sets these variables for its own repository.
_HOOK_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")
# git's words if it has found no repository. For one that it cannot use, it has others.
_NO_REPOSITORY = b"not a git repository (or any"


def ignored_by_git(folder: bytes) -> set[bytes]:
    """Returns what git ignores in a folder. An ignored subfolder is one name, and tracked files are never ignored.

    Raises UsageError if git fails, or ignores the folder itself.
    """
    if shutil.which("git") is None:
        raise UsageError("--send . needs git, which reads .gitignore", hint="install git, or name the files to send")
    place = _git(folder, "rev-parse", "--show-cdup", "--show-prefix")
    if place.returncode and _NO_REPOSITORY in place.stderr:
        import tempfile

        with tempfile.TemporaryDirectory() as empty:
            _git(folder, "init", "-q", "--bare", "--template=", empty)
            listing = _git(folder, f"--git-dir={empty}", "--work-tree=.", *_LISTING)
    else:
        way_up, _, prefix = _output_of(place, folder).removesuffix(b"\n").partition(b"\n")
        # With a slash at its end, as `.` gets one, a blank line with CRLF in a .gitignore would match the name.
        own_name = b"./" + prefix.removesuffix(b"/")
        if prefix and not _git(os.path.join(folder, way_up), "check-ignore", "-q", "--", own_name).returncode:
            hint = "run git init in it, or name the files to send"
            raise UsageError(f"--send . would send nothing, because git ignores {os.fsdecode(folder)}", hint=hint)
        listing = _git(folder, *_LISTING)
    names = {name.rstrip(b"/") for name in _output_of(listing, folder).split(b"\0") if name}
    # git also lists a folder all of whose files it ignores one by one. A program may expect that folder.
    return names - set(map(os.path.dirname, names))


def _git(folder: bytes, *arguments: str | bytes) -> subprocess.CompletedProcess[bytes]:
    variables = {key: value for key, value in os.environ.items() if key not in _HOOK_VARIABLES}
    return subprocess.run(  # noqa: S603
        ["git", *arguments],  # noqa: S607
        cwd=folder,
        env=variables | {"LC_ALL": "C"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )


def _output_of(result: subprocess.CompletedProcess[bytes], folder: bytes) -> bytes:
    if result.returncode:
        problem = os.fsdecode(result.stderr).strip().partition("\n")[0]
        hint = "make git status work there, or name the files to send"
        raise UsageError(f"git cannot say what it ignores in {os.fsdecode(folder)}: {problem}", hint=hint)
    return result.stdout

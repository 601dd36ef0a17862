"""Relates paths to the folder that a job sends. A *name* is a normalized path relative to that folder. No I/O."""

from __future__ import annotations

import itertools
import os
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from ....capabilities.support.phrases import join_truncated
from ..model.spec import FileSet, Variables

# The variables whose paths would lead a job back to the node's own copy of the folder.
_PATH_VARIABLES = (b"PATH", b"PYTHONPATH", b"SLURM_SUBMIT_DIR")
# Matches what precedes a path in an argument such as `--config=/a` or `data=/a`.
_KEY_OF_ARGUMENT = re.compile(rb"\A[\w.+-]+=")
# The names that are sent or fetched only if the user names them: git's and shoal's own, and the usual secrets.
_PRIVATE_NAME = re.compile(
    rb"""
    \.(git|git-credentials|ssh|aws|gnupg|netrc|pypirc|pgpass|env.*)
    | kaggle\.json
    | \.shoal-(removed|.*\.part)
    | .*\.env
    | id_(rsa|dsa|ecdsa|ed25519) (?!.*\.pub\Z) ([-_.\d].*)?  # with any suffix, such as _sk or _github
    """,
    re.DOTALL | re.VERBOSE,
)
REMOVED_FOLDER = b".shoal-removed"
CLASH_SUFFIX = b".shoal-"
# The number of links after which Linux gives up on a path.
_MAX_LINKS = 40
_COPY_NAME_CHARACTERS = 16


def is_shoals_own(file_name: bytes) -> bool:
    """Returns True for what never travels: the folder of deleted files, and a result that is being written."""
    return file_name.startswith(b".shoal-") and (file_name == REMOVED_FOLDER or file_name.endswith(b".part"))


def is_private(file_name: bytes) -> bool:
    return _PRIVATE_NAME.fullmatch(without_clash_suffix(file_name)) is not None


def without_clash_suffix(file_name: bytes) -> bytes:
    """Returns `a.key` for `a.key.shoal-7`, which is the name of a result that has clashed with `a.key`."""
    return file_name.partition(CLASH_SUFFIX)[0] or file_name


def copy_name_of_project(root: bytes) -> str:
    """Returns the name under which a copy of this working directory runs. No key of a copy has a hyphen."""
    readable = re.sub(rb"\W", b"_", os.path.basename(root))[:_COPY_NAME_CHARACTERS]
    return f"{readable.decode()}-{zlib.crc32(root):08x}"


def list_names(names: Collection[bytes], total: int = 0, *, limit: int = 3) -> str:
    """Returns the first few of the names, or of `total` names, for a message."""
    return join_truncated([*map(os.fsdecode, itertools.islice(names, limit))], total or len(names))


def parent_of(name: bytes) -> bytes:
    """Returns the name of the folder that holds a name, or b"" for the top."""
    return name.rpartition(b"/")[0]


def lineage(name: bytes) -> list[bytes]:
    """Returns the names that lead to a name, and that name: `a`, `a/b` and `a/b/c`."""
    return [*itertools.accumulate(name.split(b"/"), lambda folder, part: folder + b"/" + part)] if name else []


def strip_root(path: bytes, roots: Iterable[bytes]) -> bytes | None:
    """Returns the rest of an absolute path that begins with one of `roots`, as it is written; or None."""
    return next((path[len(root) :].lstrip(b"/") for root in roots if is_within(path, [root])), None)


def follow(
    name: bytes, roots: Sequence[bytes], read_link: Callable[[bytes], bytes | None]
) -> tuple[bytes | None, list[bytes]]:
    """Returns the name to which a name leads, and the links on the way. The first is None if any step leads out.

    `read_link` returns the target of a name that is a link. `roots` are the folder's absolute paths.
    """
    reached: list[bytes] = []
    links: list[bytes] = []
    ahead = name.split(b"/")[::-1]
    while ahead:
        part = ahead.pop()
        if part == b"..":
            if not reached:
                return None, links
            reached.pop()
        elif part not in (b"", b"."):
            if (target := read_link(step := b"/".join((*reached, part)))) is None:
                reached.append(part)
                continue
            links.append(step)
            if target.startswith(b"/"):
                reached, target = [], strip_root(target, roots)
            if target is None or len(links) > _MAX_LINKS:
                return None, links
            ahead += target.split(b"/")[::-1]
    return b"/".join(reached) or b".", links


def relative_target(link: bytes, name: bytes) -> bytes:
    """Returns the target with which the link of this name leads to `name`, which may have `..` in it."""
    if b".." in name.split(b"/"):  # After a link, `..` does not undo the step before it.
        return b"../" * link.count(b"/") + name
    return os.path.relpath(b"/" + name, b"/" + parent_of(link))


def is_fetched(name: bytes, wanted: Iterable[bytes]) -> bool:
    """Returns True if the names of `--fetch` cover a file. A job's own `.git` must not be merged into the user's."""
    rests = (name if each == b"." else name.removeprefix(each) for each in wanted if is_within(name, [each]))
    return any(not any(map(is_private, rest.split(b"/"))) for rest in rests)


def is_within(name: bytes, folders: Iterable[bytes]) -> bool:
    """Returns True if `name` is one of the names `folders`, or lies in one."""
    return any(folder in (b".", name) or name.startswith(folder + b"/") for folder in folders)


def name_of(path: bytes, *roots: bytes) -> bytes | None:
    """Returns the name of a path, or None if it leads out of the folder. `roots` are the folder's absolute paths."""
    names = (os.path.relpath(os.path.join(root, path), root) for root in roots)
    return next((name for name in names if name.partition(b"/")[0] != b".."), None)


def path_in(argument: bytes) -> bytes:
    """Returns an argument without a leading `--option=` or `key=`. The rest may be a path."""
    return _KEY_OF_ARGUMENT.sub(b"", argument)


def absolute_paths_in(arguments: Sequence[bytes], variables: Variables) -> Iterator[bytes]:
    """Yields the paths that `relocate` may change."""
    listed = (path for name in _PATH_VARIABLES for path in variables.get(name, b"").split(b":"))
    yield from (path for path in (*map(path_in, arguments), *listed) if path[:1] == b"/")


def relocate(
    files: FileSet, folder: bytes, arguments: Sequence[bytes], variables: Variables
) -> tuple[list[bytes], dict[bytes, bytes]]:
    """Returns a command and its variables with the absolute paths of the user's files leading into `folder`."""

    def moved(path: bytes) -> bytes:
        root = next((root for root in files.roots if is_within(path, [root])), None)
        name = root and name_of(path, root)
        if not (root and name) or name in files.unsent or not is_within(name, (*files.send, *files.fetch)):
            return path
        # The rest stays as it is, because it may be the rest of a shell's command line.
        return folder + path.removeprefix(root)

    def moved_argument(word: bytes) -> bytes:
        path = path_in(word)
        return word.removesuffix(path) + moved(path)

    lists = {name: b":".join(map(moved, variables[name].split(b":"))) for name in _PATH_VARIABLES if name in variables}
    return [*map(moved_argument, arguments)], {**variables, **lists}

"""Finds a command's program, and detects if it is built for a processor that this node cannot run.

That happens when an ARM board shares a home directory with x86 machines. The ELF header alone is not proof, because
the kernel may also run 32-bit programs, or have an emulator. So a mismatch is confirmed by asking the kernel.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..model.spec import CopyLaunch, Variables

# Number of bytes to read from the start of a program. Linux reads the same amount of a `#!` line.
_HEADER_BYTES = 256
_PTRACE_TRACEME = 0


def find_executable(program: bytes, directory: bytes, variables: Variables) -> bytes:
    """Returns the path of the file that a shell in `directory` would run for `program`, or b"" if there is none."""
    search_dirs = [b""] if b"/" in program else variables.get(b"PATH", b"").split(b":")
    paths = (os.path.normpath(os.path.join(directory, search_dir, program)) for search_dir in search_dirs)
    return next((path for path in paths if os.access(path, os.X_OK)), b"")


def architecture_mismatch(launch: CopyLaunch, variables: Variables) -> str:
    """Returns an error text if the program or its `#!` interpreter is built for another processor, or else ""."""
    # Ignore other errors here, because they are reported when the command is started.
    with contextlib.suppress(OSError, ValueError):
        path = find_executable(find_interpreter_line(launch, variables)[0], launch.directory, variables)
        differs_from_node = _elf_architecture(path) not in (b"", _elf_architecture(b"/bin/sh"))
        if differs_from_node and _kernel_refuses_format(path):
            return (
                f"{os.fsdecode(path)} is not built for {launch.node_name} ({os.uname().sysname} {os.uname().machine})"
            )
    return ""


def has_runnable_alternative_on_path(launch: CopyLaunch, variables: Variables) -> bool:
    """Returns True if some directory of PATH has a program of the command's name that this processor can run.

    When the command is started, the search of PATH skips incompatible programs and reaches the compatible one.
    """
    name, *arguments = launch.arguments
    search_dirs = variables.get(b"PATH", b"").split(b":")
    paths = {find_executable(name, launch.directory, {b"PATH": search_dir}) for search_dir in search_dirs}
    alternatives = (launch.replace(arguments=[path, *arguments]) for path in paths if path)
    return any(not architecture_mismatch(alternative, variables) for alternative in alternatives)


def find_interpreter_line(launch: CopyLaunch, variables: Variables) -> Sequence[bytes]:
    """Returns the binary that would run the command, and its arguments. For a script, that is its `#!` line.

    `env PROGRAM` is resolved to PROGRAM. That is not done if `env` has assignments or options other than `-S`, because
    they might change PATH.
    """
    words = launch.arguments
    header = _read_file_header(find_executable(words[0], launch.directory, variables))
    if header.startswith(b"#!"):
        words = header[2:].partition(b"\n")[0].split() or words
    if os.path.basename(words[0]) == b"env":
        words = b" ".join(words[1:]).removeprefix(b"-S").split() or words
    return words


def _read_file_header(path: bytes) -> bytes:
    if not os.path.isfile(path):  # opening a named pipe would block
        return b""
    with open(path, "rb") as file:
        return file.read(_HEADER_BYTES)


def _elf_architecture(path: bytes) -> bytes:
    """Returns the word size, byte order and machine type from an ELF header, or b"" for a file of another format."""
    head = _read_file_header(path)
    return head[4:6] + head[18:20] if head.startswith(b"\x7fELF") else b""


def _kernel_refuses_format(path: bytes) -> bool:
    """Returns True if the kernel refuses to execute the file because of its format (ENOEXEC).

    The test executes the file in a traced child, which stops before its first instruction, so the program never runs.
    Returns False if ptrace is unavailable. Outside Linux it makes no test, and returns True.
    """
    if sys.platform != "linux":
        return True
    try:
        import ctypes
    except ImportError:  # Python can be built without ctypes
        return False
    ptrace = ctypes.CDLL(None).ptrace
    pid = os.fork()
    if pid == 0:
        # The child reports the errno of a failed exec as its exit code.
        try:
            if ptrace(_PTRACE_TRACEME, 0, None, None) == 0:
                os.execv(path, [path])  # noqa: S606 - the user's own program
        except OSError as error:
            os._exit(error.errno or 0)
        finally:
            os._exit(0)
    # After a successful exec the traced child is stopped. Kill it, and wait for its exit.
    while os.WIFSTOPPED(status := os.waitpid(pid, 0)[1]):
        os.kill(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(status) == errno.ENOEXEC

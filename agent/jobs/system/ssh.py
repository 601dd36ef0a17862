"""Starts shoal on another node with the user's own ssh: `PROGRAM [OPTIONS] HOST COMMAND`.

COMMAND is a constant. All that comes from the user or from another node travels on standard input, so no login shell
ever parses it, and `ps` does not show it.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from ... import forks
from ...errors import BadConfiguration
from ..model.plain import PlainValue
from ..model.spec import Variables, host_of_address
from . import events

PROGRAM_VARIABLE = "SHOAL_SSH"
# The first output of the far end. What comes before it is from the login.
GREETING = b"\0shoal exec link 1\0"
# Limit in seconds of a login at which nobody types.
LOGIN_TIMEOUT_SECONDS = 30.0
# Each option is one word, so that a simple replacement of ssh can skip them. Like scp, exec switches off the parts of
# the user's configuration that are meant for logins. It may use a shared connection but never offers one,
# which would end with this job. And it needs ssh's reasons: below INFO, a failed negotiation is silent.
_OPTIONS = (
    "-T", "-oConnectTimeout=10", "-oRemoteCommand=none", "-oClearAllForwardings=yes", "-oControlMaster=no",
    "-oLogLevel=INFO",
)  # fmt: skip
# Names and addresses that are safe as HOST. ssh puts HOST into the shell command of a ProxyCommand.
_NAME, _ADDRESS = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*"), re.compile(r"[0-9A-Fa-f:][0-9A-Za-z:.%_-]*")
# OpenSSH's words for a name that is neither in the user's configuration nor in DNS.
_UNRESOLVED = b"Could not resolve hostname"
# Begins the reason of a failed login, as against that of a node which is down.
LOGIN_FAILED_PREFIX = "cannot start shoal on"
# OpenSSH's words for a login that a server has counted against this machine. A connection that is closed without a
# word after the key exchange is one too: so ends an expired account, or one that PAM denies.
_REFUSAL = re.compile(
    r"Permission denied|Too many authentication failures|Authentication failed|Host key verification failed"
    r"|Unable to negotiate|account has expired|Password change required|Connection closed by (?!UNKNOWN)\S+ port"
)
# The SSH_ASKPASS of a login in the background. BatchMode does not reach the ssh that ProxyJump or ProxyCommand starts,
# and that one takes a failing SSH_ASKPASS for an empty password, which it sends. So the script ends its ssh, except at
# the questions for which no answer is a harmless one: ssh then tries its next key, or refuses the host.
_NO_PROMPTS = b"""#!/bin/sh
case $SSH_ASKPASS_PROMPT$1 in none* | confirm* | "Enter passphrase"* | "Enter PIN"* | *"(yes/no"*) exit 1 ;; esac
echo "Permission denied: a jump host has refused the key, and asks for a password" >&2
kill -KILL $PPID
"""
# Finds shoal on the node. The agent's own interpreter comes first, because a login's PATH often has no shoal, or an
# older one. But an agent must not choose what this user runs. So the script reads an interpreter, and the part of its
# path to check: that must belong to root or to the user. The login's PYTHONHOME may be meant for another Python.
#
# The script has no single quote, backslash, exclamation mark or line break. In single quotes, it is therefore the same
# word for sh, fish and csh.
_FIND_SHOAL = (
    "IFS= read -r python; IFS= read -r part; "
    'while [ -n "$part" ] && [ -n "$(find "$part" -prune -user 0 -o -prune -user "$(id -u)" 2>/dev/null)" ]; '
    'do part="${part%/*}"; done; '
    'if [ -z "$part" ] && [ -x "$python" ]; then '
    '[ -z "$PYTHONHOME" ] || "$python" -c pass 2>/dev/null || unset PYTHONHOME; '
    'exec "$python" -P -m shoal.agent.cli exec FLAG; fi; '
    "if command -v shoal >/dev/null; then exec shoal exec FLAG; fi; "
    'echo "shoal is not on the PATH, and $python is missing or belongs to another user"; exit 127'
)
# Runs ssh beside exec on the terminal, where it gets the keys' signals too. They are meant for the command.
_IGNORING_KEYS = ("/bin/sh", "-c", 'trap "" INT QUIT TSTP; exec "$@"', "sh")
# Limit in bytes of the login's output that is kept for an error message.
_NOISE_BYTES = 2000
# Limit of the lines of a login that are held back. The warning of a changed host key has about 20.
_LOGIN_LINES = 200
_NO_SHOAL = 127


def remote_shell_command(flag: str) -> str:
    """Returns the COMMAND that starts `shoal exec FLAG`."""
    return f"exec sh -c '{_FIND_SHOAL.replace('FLAG', flag)}'"


def shoal_command_line(*words: str) -> list[str]:
    """Returns the line that runs this very shoal. -P keeps the working directory out of the module path."""
    return [sys.executable, "-P", "-m", "shoal.agent.cli", *words]


def client_command(variables: Variables) -> list[str]:
    """Returns the words that start ssh. `SHOAL_SSH` is the path of a program, or a program with arguments."""
    given = os.fsdecode(variables.get(PROGRAM_VARIABLE.encode()) or b"ssh")
    path = os.fsdecode(variables.get(b"PATH") or os.defpath)
    try:
        words = [given] if shutil.which(given, path=path) else shlex.split(given)
    except ValueError as error:
        raise BadConfiguration(f"{PROGRAM_VARIABLE} is not a valid command line: {error}") from None
    if not words or shutil.which(words[0], path=path) is None:
        raise BadConfiguration(
            f"cannot reach other nodes: there is no program {given!r}",
            hint=f"install the OpenSSH client, or name another program in {PROGRAM_VARIABLE}",
        )
    return words


def is_login_denied(failure: str) -> bool:
    """Returns True if a login that failed so should not be repeated soon, because labs ban addresses for that."""
    return _REFUSAL.search(failure) is not None


def _disable_prompts(variables: Variables) -> Variables:
    """Before OpenSSH 8.4, only a DISPLAY makes an ssh without a terminal use SSH_ASKPASS."""
    kept = {name: value for name, value in variables.items() if not name.startswith(b"SSH_ASKPASS")}
    return kept | {b"SSH_ASKPASS": _askpass_script_path(os.getpid()), b"DISPLAY": kept.get(b"DISPLAY") or b"none"}


@functools.cache
def _askpass_script_path(pid: int) -> bytes:
    """Returns the path of `_NO_PROMPTS`. On Linux it is in memory, which no full disk or `noexec` can spoil."""
    with contextlib.suppress(AttributeError, OSError):  # macOS and conda's Python have no memfd
        os.write(descriptor := os.memfd_create("askpass"), _NO_PROMPTS)
        path = _proc_fd_path(pid, f"/proc/self/fd/{descriptor}")
        os.close(descriptor)
        if os.access(path, os.X_OK):
            return path
    import atexit
    import tempfile

    descriptor, name = tempfile.mkstemp(prefix="shoal-askpass-")
    with open(descriptor, "wb") as script:
        script.write(_NO_PROMPTS)
    os.chmod(name, 0o700)
    if sys.platform != "linux":
        atexit.register(os.unlink, name)
        return os.fsencode(name)
    path = _proc_fd_path(pid, name)
    os.unlink(name)
    return path


def _proc_fd_path(pid: int, name: str) -> bytes:
    """Returns a path that lasts as long as this process. A file that is open for writing could not be executed."""
    return b"/proc/%d/fd/%d" % (pid, os.open(name, os.O_RDONLY))


def candidate_hosts(claim: Mapping[str, Any]) -> list[str]:
    """Returns the HOSTs to try: first the node's name, which ~/.ssh/config and known_hosts know, then its address."""
    candidates = ((_NAME, claim["name"]), (_ADDRESS, host_of_address(claim["addr"])))
    return [host for pattern, host in candidates if pattern.fullmatch(host)]


def interpreter_stdin_lines(python: str) -> bytes:
    """Returns the input of `remote_shell_command`.

    The caller's own interpreter needs no check, because the user has chosen it.
    """
    if not python.startswith("/") or "\n" in python:
        return b"\n\n"
    return os.fsencode(f"{python}\n{'' if python == sys.executable else python}\n")


class SshEnvironment(PlainValue):
    """The variables and the directory that ssh runs with."""

    variables: Variables
    directory: bytes


class SshProcess:
    """One run of ssh, as a process of `caller` with its variables.

    `flag`: see `remote_shell_command`. No `host` means here.

    `may_prompt`: it shares the terminal, so that it can ask for a password or about a host key. `on_stderr` gets its
    errors, but not the banner and notices of a login that succeeds. `failure_reason` has the line that explains most.
    """

    def __init__(
        self,
        caller: SshEnvironment,
        host: str | None,
        flag: str,
        *,
        may_prompt: bool = False,
        on_stderr: Callable[[bytes], None] | None = None,
    ) -> None:
        variables, self._finds_shoal = caller.variables, True
        if host is not None and may_prompt:
            line = [*_IGNORING_KEYS, *client_command(variables), *_OPTIONS, host, remote_shell_command(flag)]
        elif host is not None:
            options = [*_OPTIONS, "-oBatchMode=yes"]
            if not variables.get(b"DISPLAY"):
                options.append("-oForwardX11=no")
            line, variables = (
                [*client_command(variables), *options, host, remote_shell_command(flag)],
                _disable_prompts(variables),
            )
        elif os.path.exists(sys.executable) and os.path.exists(__file__):
            line, self._finds_shoal = shoal_command_line("exec", flag), False
        else:  # this process has outlived its virtual environment
            line = ["/bin/sh", "-c", remote_shell_command(flag)]
        (stdin, writing), (reading, stdout), (errors, stderr) = (
            events.open_private_pipe(),
            events.open_private_pipe(),
            events.open_private_pipe(),
        )
        self.write_fd: int = writing
        self.read_fd: int = reading
        try:
            with forks.inherited_by_children(stdin, stdout, stderr):
                self.process: subprocess.Popen[bytes] = subprocess.Popen(  # noqa: S603 - the user's own ssh
                    line,
                    stdin=stdin,
                    stdout=stdout,
                    stderr=stderr,
                    env=variables,
                    cwd=caller.directory if os.path.isdir(caller.directory) else None,
                    start_new_session=not may_prompt,
                )
        except OSError:
            events.close_descriptors(writing, reading, errors)
            raise
        finally:
            events.close_descriptors(stdin, stdout, stderr)
        self._on_stderr = on_stderr
        self.is_unresolved: bool = False
        self._noise = b""
        self._of_login: list[bytes] | None = []
        """The lines that `on_stderr` gets if the login fails; None once it has succeeded."""
        self._errors = events.start_daemon_thread(lambda: self._read_stderr(errors))

    def _read_stderr(self, descriptor: int) -> None:
        """Shows what ssh says. It gets no direct access, because it would make the shared descriptor non-blocking."""
        is_explained = False
        with open(descriptor, "rb", closefd=False) as lines:
            for line in lines:
                if _UNRESOLVED in line and not self.is_unresolved:
                    self.is_unresolved, self._noise = True, line
                    continue
                if (held := self._of_login) is None:
                    self._forward_stderr_line(line)
                elif len(held) < _LOGIN_LINES:
                    held.append(line)
                if line.strip() and not (self.is_unresolved or is_explained):
                    # After a refusal, or a jump host's own error, ssh only adds that the connection was closed.
                    is_early = line.startswith(b"kex_exchange_identification")
                    is_explained = is_early or is_login_denied(line.decode(errors="replace"))
                    self._noise = self._noise if is_early and self._noise else line[-_NOISE_BYTES:]
        events.close_descriptors(descriptor)

    def _forward_stderr_line(self, line: bytes) -> None:
        if self._on_stderr is not None:
            with contextlib.suppress(OSError):
                self._on_stderr(line)

    def await_greeting(self, python: str) -> bytes | None:
        """Starts the far end, and skips the login's output. Returns what follows the greeting; None if none came."""
        with contextlib.suppress(OSError):
            events.write_all(self.write_fd, interpreter_stdin_lines(python) if self._finds_shoal else b"")
        seen = b""
        while data := events.read_chunk(self.read_fd):
            seen = seen[-_NOISE_BYTES:] + data
            if GREETING in seen:
                self._of_login = None
                return seen.partition(GREETING)[2]
        self.process.wait()
        self._errors.join(1.0)  # the master of a shared connection keeps the pipe open
        # Where shoal is missing, `_FIND_SHOAL` says so, and the errors may have only a banner.
        self._noise = (seen or self._noise) if self.process.returncode == _NO_SHOAL else (self._noise or seen)
        for line in self._of_login or ():
            if line != self._noise:
                self._forward_stderr_line(line)
        return None

    def failure_reason(self) -> str:
        """Says why no greeting came."""
        last = self._noise.decode(errors="replace").strip().rpartition("\n")[2]
        return f"ssh ended with {self.process.returncode}" + (f": {last}" if last else "")


class NodeLogin:
    """The way to shoal on one node, for exec and for the queue. The arguments are those of `SshProcess`.

    A node has up to two hosts: its name and its address. The second is tried only if the first cannot be resolved, or
    leads to another machine. Any other failure would repeat itself, and each refused key counts towards a ban.

    `failure_reason`: why no host has led to the node.
    """

    def __init__(self, *, may_prompt: bool = False, on_stderr: Callable[[bytes], None] | None = None) -> None:
        self._may_prompt, self._on_stderr = may_prompt, on_stderr
        self._lock, self._is_stopped = threading.Lock(), False
        self._current: SshProcess | None = None
        self.failure_reason: str = "neither its name nor its address can be given to ssh"

    def connect_to_hosts(
        self, caller: SshEnvironment, hosts: Sequence[str | None], flag: str, python: str
    ) -> Iterator[tuple[SshProcess, bytes]]:
        """Yields a connection on which shoal has greeted, and what followed the greeting. Raises OSError.

        The caller closes that connection, and asks for the next one only if it has reached another machine.
        """
        for host in hosts:
            with self._lock:
                if self._is_stopped:
                    break
                connection = self._current = SshProcess(
                    caller, host, flag, may_prompt=self._may_prompt, on_stderr=self._on_stderr
                )
            if (first := connection.await_greeting(python)) is not None:
                self.failure_reason = "it leads to another machine"
                yield connection, first
                continue
            events.close_descriptors(connection.read_fd, connection.write_fd)
            self.failure_reason = connection.failure_reason()
            if not connection.is_unresolved:
                break
        if self._is_stopped:
            self.failure_reason = "the login took too long"

    def stop(self) -> SshProcess | None:
        """Lets no further ssh start, from any thread. Returns the last one, for the caller to end."""
        with self._lock:
            self._is_stopped = True
            return self._current

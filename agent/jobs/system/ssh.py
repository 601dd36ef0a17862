"""Starts shoal on another node with the user's own ssh client, as `PROGRAM [OPTIONS] HOST COMMAND`.

COMMAND is a constant. All data from the user or from another node is sent on standard input, so no login shell ever
parses it, and `ps` does not show it.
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

from ....capabilities.support.interpreter import find_python, python_executable
from ... import forks
from ...errors import BadConfiguration
from ..model.plain import PlainValue
from ..model.spec import Variables, host_of_address
from . import events

PROGRAM_VARIABLE = "SHOAL_SSH"
# The first bytes that shoal prints on the remote node. Any output before them comes from the login, such as a banner.
GREETING = b"\0shoal exec link 1\0"
# Timeout in seconds for a non-interactive ssh login.
LOGIN_TIMEOUT_SECONDS = 30.0
# The options for every ssh call. Each is a single word, so that a simple substitute for ssh can skip them.
# - Like scp, they switch off the parts of the user's configuration that are meant for interactive logins.
# - ssh may use a shared connection, but must not become its master, because the connection would end with this job.
# - The log level is INFO, because at quieter levels ssh does not say why a negotiation failed.
_SSH_OPTIONS = (
    "-T", "-oConnectTimeout=10", "-oRemoteCommand=none", "-oClearAllForwardings=yes", "-oControlMaster=no",
    "-oLogLevel=INFO",
)  # fmt: skip
# Patterns for the host names and addresses that are safe to pass to ssh, which inserts them into the shell command of
# a ProxyCommand.
_SAFE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_SAFE_ADDRESS = re.compile(r"[0-9A-Fa-f:][0-9A-Za-z:.%_-]*")
# OpenSSH's error message for a host name that is neither in the user's configuration nor in DNS.
_UNRESOLVED_MESSAGE = b"Could not resolve hostname"
# The first words of the error message for a failed ssh login. `submit` looks for them, so that it gives advice about
# logins only if a login has failed, and not if a node is down.
LOGIN_FAILED_PREFIX = "cannot start shoal on"
# Matches OpenSSH's errors for a rejected login. A server may ban this machine after several of those. "Connection
# closed by" is included if it comes after the key exchange, because that is all that ssh prints for an expired account
# or a denial by PAM.
_LOGIN_DENIED = re.compile(
    r"Permission denied|Too many authentication failures|Authentication failed|Host key verification failed"
    r"|Unable to negotiate|account has expired|Password change required|Connection closed by (?!UNKNOWN)\S+ port"
)
# The SSH_ASKPASS script that keeps a non-interactive login from trying passwords. BatchMode is not enough, because it
# does not apply to the second ssh that ProxyJump or ProxyCommand starts. For a password prompt the script kills that
# ssh, which would otherwise send an empty password. For a passphrase or a host key it just exits with 1, so that ssh
# tries its next key, or refuses the host.
_ASKPASS_SCRIPT = b"""#!/bin/sh
case $SSH_ASKPASS_PROMPT$1 in none* | confirm* | "Enter passphrase"* | "Enter PIN"* | *"(yes/no"*) exit 1 ;; esac
echo "Permission denied: a jump host has refused the key, and asks for a password" >&2
kill -KILL $PPID
"""
# The shell script that finds and starts shoal on the remote node. It prefers the Python interpreter of the node's
# agent, because a login's PATH often has no shoal, or an older one.
#
# But an agent must not be able to choose what this user runs. So the script reads two lines: the interpreter, and a
# path to verify. That path and all its parent directories must belong to root or to the user. The script also unsets
# PYTHONHOME if it breaks the interpreter, since the login may have set it for another Python.
#
# The script contains no single quote, backslash, exclamation mark or line break. So in single quotes, sh, fish and csh
# all parse it as the same word.
_FIND_SHOAL_SCRIPT = (
    "IFS= read -r python; IFS= read -r part; "
    'while [ -n "$part" ] && [ -n "$(find "$part" -prune -user 0 -o -prune -user "$(id -u)" 2>/dev/null)" ]; '
    'do part="${part%/*}"; done; '
    'if [ -z "$part" ] && [ -x "$python" ]; then '
    '[ -z "$PYTHONHOME" ] || "$python" -c pass 2>/dev/null || unset PYTHONHOME; '
    'exec "$python" -P -m shoal.agent.cli exec FLAG; fi; '
    "if command -v shoal >/dev/null; then exec shoal exec FLAG; fi; "
    'echo "shoal is not on the PATH, and $python is missing or belongs to another user"; exit 127'
)
# A command prefix that makes ssh ignore Ctrl-C, Ctrl-\ and Ctrl-Z. An ssh that shares the user's terminal receives
# their signals too, but they are meant for the job's command.
_IGNORE_TERMINAL_SIGNALS = ("/bin/sh", "-c", 'trap "" INT QUIT TSTP; exec "$@"', "sh")
# Maximum number of bytes of a login's output to keep for an error message.
_MAX_FAILURE_OUTPUT_BYTES = 2000
# Maximum number of ssh's stderr lines to buffer during a login. The warning about a changed host key has about 20.
_MAX_LOGIN_LINES = 200
_EXIT_SHOAL_NOT_FOUND = 127


def remote_shell_command(flag: str) -> str:
    """Returns the shell command that finds shoal on the remote node, and runs `shoal exec FLAG` there."""
    return f"exec sh -c '{_FIND_SHOAL_SCRIPT.replace('FLAG', flag)}'"


def shoal_command_line(*words: str) -> list[str]:
    """Returns a command line that runs this installation of shoal. `-P` keeps the working directory out of sys.path."""
    return [python_executable(), "-P", "-m", "shoal.agent.cli", *words]


def client_command(variables: Variables) -> list[str]:
    """Returns the command that starts the ssh client: `ssh`, or the value of the variable `SHOAL_SSH` if that is set.

    `SHOAL_SSH` is the path of a program, or a program with arguments. Raises BadConfiguration if it cannot be run.
    """
    configured = os.fsdecode(variables.get(PROGRAM_VARIABLE.encode()) or b"ssh")
    search_path = os.fsdecode(variables.get(b"PATH") or os.defpath)
    try:
        words = [configured] if shutil.which(configured, path=search_path) else shlex.split(configured)
    except ValueError as error:
        raise BadConfiguration(f"{PROGRAM_VARIABLE} is not a valid command line: {error}") from None
    if not words or shutil.which(words[0], path=search_path) is None:
        raise BadConfiguration(
            f"cannot reach other nodes: there is no program {configured!r}",
            hint=f"install the OpenSSH client, or name another program in {PROGRAM_VARIABLE}",
        )
    return words


def is_login_denied(failure: str) -> bool:
    """Returns True if ssh's error text shows a denied login. Retrying such a login soon can get this machine banned."""
    return _LOGIN_DENIED.search(failure) is not None


def _environment_without_ssh_prompts(variables: Variables) -> Variables:
    """Returns the environment with SSH_ASKPASS set to a script that rejects all of ssh's prompts.

    DISPLAY is set too, because before OpenSSH 8.4 ssh uses SSH_ASKPASS only if DISPLAY is set.
    """
    kept = {name: value for name, value in variables.items() if not name.startswith(b"SSH_ASKPASS")}
    return kept | {b"SSH_ASKPASS": _askpass_script_path(os.getpid()), b"DISPLAY": kept.get(b"DISPLAY") or b"none"}


@functools.cache
def _askpass_script_path(pid: int) -> bytes:
    """Stores the SSH_ASKPASS script in an executable file, and returns a path that is valid while this process lives.

    `pid` must be this process's pid. Since it is the key of the cache, a forked child creates its own file.
    """
    # Prefer an in-memory file, which works despite a full disk or a `noexec` mount. macOS and conda's Python have no
    # `memfd_create`, and raise AttributeError.
    with contextlib.suppress(AttributeError, OSError):
        descriptor = os.memfd_create("askpass")
        os.write(descriptor, _ASKPASS_SCRIPT)
        path = _open_and_return_proc_fd_path(pid, f"/proc/self/fd/{descriptor}")
        os.close(descriptor)
        if os.access(path, os.X_OK):
            return path

    # Fall back to a temporary file.
    import atexit
    import tempfile

    descriptor, temp_path = tempfile.mkstemp(prefix="shoal-askpass-")
    with open(descriptor, "wb") as script:
        script.write(_ASKPASS_SCRIPT)
    os.chmod(temp_path, 0o700)
    if sys.platform != "linux":
        atexit.register(os.unlink, temp_path)
        return os.fsencode(temp_path)
    # On Linux the file can be deleted at once, because it stays reachable through /proc.
    path = _open_and_return_proc_fd_path(pid, temp_path)
    os.unlink(temp_path)
    return path


def _open_and_return_proc_fd_path(pid: int, file_path: str) -> bytes:
    """Opens a file, and returns a path to it in /proc/PID/fd that stays valid as long as this process lives.

    The file is opened read-only, because a file that is open for writing cannot be executed.
    """
    return b"/proc/%d/fd/%d" % (pid, os.open(file_path, os.O_RDONLY))


def candidate_hosts(claim: Mapping[str, Any]) -> list[str]:
    """Returns the hosts to give to ssh for a claim's node: first its name, and then its address.

    The name comes first because ~/.ssh/config and known_hosts know it. A host with unsafe characters is left out.
    """
    candidates = ((_SAFE_NAME, claim["name"]), (_SAFE_ADDRESS, host_of_address(claim["addr"])))
    return [host for pattern, host in candidates if pattern.fullmatch(host)]


def stdin_lines_to_select_remote_python(python: str) -> bytes:
    """Returns the two input lines for the remote start script: a Python interpreter, and a path whose owner to verify.

    The second line is empty if `python` is this process's own interpreter, because the user has chosen that one.
    Both lines are empty if `python` is not an absolute path, or contains a line break.
    """
    if not python.startswith("/") or "\n" in python:
        return b"\n\n"
    path_to_verify = "" if python == find_python() else python
    return os.fsencode(f"{python}\n{path_to_verify}\n")


class SshEnvironment(PlainValue):
    """The environment variables and the working directory with which ssh is run."""

    variables: Variables
    directory: bytes


class SshProcess:
    """A child process that runs `shoal exec FLAG` on `host` through ssh, or on this machine if `host` is None.

    With `may_prompt`, ssh shares the user's terminal, so it can ask for a password or about a host key. `on_stderr`
    receives ssh's error output, except for the banner and notices of a successful login.
    """

    def __init__(
        self,
        environment: SshEnvironment,
        host: str | None,
        flag: str,
        *,
        may_prompt: bool = False,
        on_stderr: Callable[[bytes], None] | None = None,
    ) -> None:
        """Starts the process that runs `shoal exec FLAG`, with pipes for its three standard streams."""
        # Build the command line: an interactive ssh, a non-interactive ssh, or a local process.
        variables = environment.variables
        self._uses_find_script = True
        if host is not None and may_prompt:
            command = [
                *_IGNORE_TERMINAL_SIGNALS,
                *client_command(variables),
                *_SSH_OPTIONS,
                host,
                remote_shell_command(flag),
            ]
        elif host is not None:
            options = [*_SSH_OPTIONS, "-oBatchMode=yes"]
            if not variables.get(b"DISPLAY"):
                options.append("-oForwardX11=no")
            command = [*client_command(variables), *options, host, remote_shell_command(flag)]
            variables = _environment_without_ssh_prompts(variables)
        elif os.path.exists(find_python()) and os.path.exists(__file__):
            command = shoal_command_line("exec", flag)
            self._uses_find_script = False
        else:
            # This process's own installation has been deleted, so search for shoal as on a remote node.
            command = ["/bin/sh", "-c", remote_shell_command(flag)]

        child_stdin, write_fd = events.open_private_pipe()
        read_fd, child_stdout = events.open_private_pipe()
        stderr_fd, child_stderr = events.open_private_pipe()
        self.write_fd: int = write_fd
        self.read_fd: int = read_fd
        try:
            with forks.inherited_by_children(child_stdin, child_stdout, child_stderr):
                self.process: subprocess.Popen[bytes] = subprocess.Popen(  # noqa: S603 - the user's own ssh
                    command,
                    stdin=child_stdin,
                    stdout=child_stdout,
                    stderr=child_stderr,
                    env=variables,
                    cwd=environment.directory if os.path.isdir(environment.directory) else None,
                    start_new_session=not may_prompt,
                )
        except OSError:
            events.close_descriptors(write_fd, read_fd, stderr_fd)
            raise
        finally:
            events.close_descriptors(child_stdin, child_stdout, child_stderr)

        self._on_stderr = on_stderr
        self.is_unresolved: bool = False
        """True if ssh has reported that it cannot resolve the host name."""
        self._failure_output = b""
        """The output that best explains a failed login."""
        self._login_lines: list[bytes] | None = []
        """The buffered stderr lines of the login, which are shown only if it fails. None once it has succeeded."""
        self._stderr_thread = events.start_daemon_thread(lambda: self._read_stderr(stderr_fd))

    def _read_stderr(self, descriptor: int) -> None:
        """Reads ssh's standard error, forwards its lines, and remembers the line that best explains a failed login.

        ssh writes to a pipe and not to the user's own stderr, because it would make that shared stream non-blocking.
        """
        has_found_cause = False
        with open(descriptor, "rb", closefd=False) as lines:
            for line in lines:
                if _UNRESOLVED_MESSAGE in line and not self.is_unresolved:
                    self.is_unresolved = True
                    self._failure_output = line
                    continue

                # Buffer the lines until the login has succeeded, and forward them directly afterwards.
                login_lines = self._login_lines
                if login_lines is None:
                    self._forward_stderr_line(line)
                elif len(login_lines) < _MAX_LOGIN_LINES:
                    login_lines.append(line)

                # Keep the latest line as the explanation, until a line names the cause. After a denied login or a jump
                # host's error, ssh only adds that the connection was closed.
                if line.strip() and not (self.is_unresolved or has_found_cause):
                    is_handshake_error = line.startswith(b"kex_exchange_identification")
                    has_found_cause = is_handshake_error or is_login_denied(line.decode(errors="replace"))
                    # A handshake error is less informative than the line before it, such as a jump host's own error.
                    if not (is_handshake_error and self._failure_output):
                        self._failure_output = line[-_MAX_FAILURE_OUTPUT_BYTES:]
        events.close_descriptors(descriptor)

    def _forward_stderr_line(self, line: bytes) -> None:
        if self._on_stderr is not None:
            with contextlib.suppress(OSError):
                self._on_stderr(line)

    def await_greeting(self, python: str) -> bytes | None:
        """Waits until the remote shoal prints its greeting, and discards the login's output before that.

        `python` is the interpreter that the remote node should use. Returns the bytes that were read after the
        greeting, or None if ssh exited without a greeting.
        """
        with contextlib.suppress(OSError):
            events.write_all(
                self.write_fd, stdin_lines_to_select_remote_python(python) if self._uses_find_script else b""
            )
        output = b""
        while data := events.read_chunk(self.read_fd):
            output = output[-_MAX_FAILURE_OUTPUT_BYTES:] + data
            if GREETING in output:
                self._login_lines = None
                return output.partition(GREETING)[2]

        # The login has failed. Choose the output that explains why, and show the user the other stderr lines.
        self.process.wait()
        # Wait only briefly for the end of stderr, because the master of a shared ssh connection keeps that pipe open.
        self._stderr_thread.join_within(1.0)
        if self.process.returncode == _EXIT_SHOAL_NOT_FOUND:
            # The start script reports a missing shoal on stdout, while stderr may hold only a login banner.
            self._failure_output = output or self._failure_output
        else:
            self._failure_output = self._failure_output or output
        for line in self._login_lines or ():
            if line != self._failure_output:
                self._forward_stderr_line(line)
        return None

    def failure_reason(self) -> str:
        """Returns a message that explains why the remote shoal did not start, with ssh's exit code."""
        last_line = self._failure_output.decode(errors="replace").strip().rpartition("\n")[2]
        return f"ssh ended with {self.process.returncode}" + (f": {last_line}" if last_line else "")


class NodeLogin:
    """Logs in to one node with ssh, and starts shoal there. `may_prompt` and `on_stderr` are passed to `SshProcess`.

    It first tries the node's name. It tries the node's address only if the name cannot be resolved, or leads to another
    machine. Any other failure would happen again, and each rejected key counts towards a ban of this machine.
    """

    def __init__(self, *, may_prompt: bool = False, on_stderr: Callable[[bytes], None] | None = None) -> None:
        self._may_prompt = may_prompt
        self._on_stderr = on_stderr
        self._lock = threading.Lock()
        self._is_stopped = False
        self._latest_process: SshProcess | None = None
        self.failure_reason: str = "neither its name nor its address can be given to ssh"
        """The reason to report if none of the attempts to log in reaches the node."""

    def connect_to_hosts(
        self, environment: SshEnvironment, hosts: Sequence[str | None], flag: str, python: str
    ) -> Iterator[tuple[SshProcess, bytes]]:
        """Tries the hosts in order, and yields each ssh connection on which shoal has started. Raises OSError.

        Each connection comes with the bytes that were already read after shoal's greeting. The caller must close the
        connection, and should resume the iteration only if the connection has reached the wrong machine.
        """
        for host in hosts:
            with self._lock:
                if self._is_stopped:
                    break
                connection = self._latest_process = SshProcess(
                    environment, host, flag, may_prompt=self._may_prompt, on_stderr=self._on_stderr
                )
            buffered = connection.await_greeting(python)
            if buffered is not None:
                self.failure_reason = "it leads to another machine"
                yield connection, buffered
                continue
            # The login has failed. Try the next host only if this host's name could not be resolved.
            events.close_descriptors(connection.read_fd, connection.write_fd)
            self.failure_reason = connection.failure_reason()
            if not connection.is_unresolved:
                break
        if self._is_stopped:
            self.failure_reason = "the login took too long"

    def stop(self) -> SshProcess | None:
        """Prevents further login attempts. Returns the latest ssh process, which the caller must stop. Thread-safe."""
        with self._lock:
            self._is_stopped = True
            return self._latest_process

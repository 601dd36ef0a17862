"""Socket activation: takes over the local socket from systemd (sd_listen_fds(3)), and checks its type and path.

The socket stays open when the agent restarts, so that clients wait for the new agent instead of being refused. systemd
owns the socket file, so this module neither rebinds nor removes it.

`daemon.process` takes the socket. An embedded agent must not take it, because inherited sockets belong to its host
program.
"""

from __future__ import annotations

import os
import socket
from collections.abc import MutableMapping
from pathlib import Path
from typing import NoReturn

import attrs

from ...callers.caller import look_up_group_id
from ...errors import BadConfiguration, ShoalError
from ...forks import close_socket_in_children
from .listener import BaseListener, read_device_and_inode

# The first descriptor after standard input, output and error, as sd_listen_fds(3) defines it.
_FIRST_PASSED_FD = 3
_HINT = "compare ListenStream= of shoal.socket (systemctl cat shoal.socket) with api.socket"


@attrs.define
class ActivatedListener(BaseListener):
    """A listening socket that systemd passed to the agent. systemd keeps the socket and its file after `close`.

    `group` is the gid of the Unix group that is configured for API access. It is None if that group does not own the
    socket file.
    """

    _file: tuple[int, int]

    @property
    def needs_rebind(self) -> bool:
        """True if the socket file was deleted or replaced, so that its path no longer leads to this socket."""
        return self.sock.fileno() >= 0 and read_device_and_inode(self.path) != self._file

    def retry_missing_unix_group_lookup(self) -> bool:
        """Checks whether the Unix group that is configured for API access, and was missing earlier, exists now.

        If the group exists and owns the socket file, its members get access from now on, and the result is True.
        """
        gid = look_up_group_id(self.missing_group)
        if gid is None or Path(self.path).stat().st_gid != gid:
            return False
        self.group: int | None = gid
        self.missing_group: str = ""
        return True

    def rebind(self) -> NoReturn:
        """Always raises ShoalError, because only systemd can recreate a socket that systemd created."""
        raise ShoalError(
            f"{self.path} is gone, and only systemd can create it again", hint="systemctl restart shoal.socket"
        )


def take_systemd_socket(environment: MutableMapping[str, str] = os.environ) -> socket.socket | None:
    """Returns the listening socket that systemd passed to this process, or None if it passed no socket.

    Child processes inherit neither the socket nor the `LISTEN_*` environment variables.

    Raises:
        BadConfiguration: systemd passed anything other than exactly one listening Unix stream socket.
    """
    pid, count, _ = (environment.pop(f"LISTEN_{name}", "") for name in ("PID", "FDS", "FDNAMES"))
    # Ignore variables that systemd set for another process.
    if pid != str(os.getpid()) or count in ("", "0"):
        return None
    if count != "1":
        raise BadConfiguration(f"expected one socket from systemd, for api.socket, got {count}", hint=_HINT)
    try:
        sock = socket.socket(fileno=_FIRST_PASSED_FD)
    except OSError as error:
        raise BadConfiguration(
            f"descriptor {_FIRST_PASSED_FD} from systemd is not a socket: {error.strerror}", hint=_HINT
        ) from error
    is_listening = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    if (sock.family, sock.type, bool(is_listening)) != (socket.AF_UNIX, socket.SOCK_STREAM, True):
        sock.close()
        raise BadConfiguration("the socket that systemd passed is not a listening Unix stream socket", hint=_HINT)
    sock.set_inheritable(False)
    sock.setblocking(False)
    return close_socket_in_children(sock)


def listener_from_systemd_socket(sock: socket.socket, path: str, group: str) -> ActivatedListener:
    """Returns a listener for the socket that systemd passed, after checking that the socket is bound to `path`.

    The listener uses a duplicate of the descriptor, so that the socket stays open if the agent fails to start.

    Raises:
        BadConfiguration: `path` does not lead to this socket.
    """
    bound_path = sock.getsockname()
    file_id = read_device_and_inode(path)
    if bound_path != path or file_id is None:
        raise BadConfiguration(
            f"systemd listens on {bound_path or 'no path'}, but api.socket is {path or 'off'}", hint=_HINT
        )
    configured_gid = look_up_group_id(group)
    file_gid = Path(path).stat().st_gid
    # Give the configured Unix group access only if it owns the socket file. If the group does not exist yet, remember
    # its name, so that the lookup can be retried.
    gid = configured_gid if file_gid == configured_gid else None
    missing_group = group if configured_gid is None else ""
    return ActivatedListener(path, close_socket_in_children(sock.dup()), gid, missing_group, file_id)

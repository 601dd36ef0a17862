"""Socket activation: takes over the local socket from systemd (sd_listen_fds(3)), and checks its type and path.

The socket stays when the agent restarts, so that clients wait for the new agent instead of being refused. systemd owns
the file: this module neither binds it again nor removes it. `daemon.process` takes the socket; an embedded agent must
not, because inherited sockets belong to its host program.
"""

from __future__ import annotations

import os
import socket
from collections.abc import MutableMapping
from pathlib import Path
from typing import NoReturn

import attrs

from ...callers.caller import group_id
from ...errors import BadConfiguration, ShoalError
from ...forks import close_socket_in_children
from .listener import Listening, file_identity

# The first descriptor after standard input, output and error, as sd_listen_fds(3) defines it.
_FIRST = 3
_HINT = "compare ListenStream= of shoal.socket (systemctl cat shoal.socket) with api.socket"


@attrs.define
class ActivatedListener(Listening):
    """A listening socket that systemd passed. systemd keeps the socket and its file after `close`.

    `group` is None when the file does not belong to the wanted group.
    """

    _file: tuple[int, int]

    @property
    def is_lost(self) -> bool:
        """True if the path no longer leads to this socket."""
        return self.sock.fileno() >= 0 and file_identity(self.path) != self._file

    def find_group(self) -> bool:
        """Returns True if the missing group exists now, and the socket belongs to it."""
        found = group_id(self.missing_group)
        if found is None or Path(self.path).stat().st_gid != found:
            return False
        self.group: int | None = found
        self.missing_group: str = ""
        return True

    def rebind(self) -> NoReturn:
        """Raises ShoalError: only systemd can make its socket again."""
        raise ShoalError(
            f"{self.path} is gone, and only systemd can create it again", hint="systemctl restart shoal.socket"
        )


def take_activated(environment: MutableMapping[str, str] = os.environ) -> socket.socket | None:
    """Takes the socket that systemd passed to this process, if any; child processes do not inherit it.

    Raises:
        BadConfiguration: systemd passed anything other than exactly one listening Unix stream socket.
    """
    pid, count, _ = (environment.pop(f"LISTEN_{name}", "") for name in ("PID", "FDS", "FDNAMES"))
    if pid != str(os.getpid()) or count in ("", "0"):
        return None
    if count != "1":
        raise BadConfiguration(f"expected one socket from systemd, for api.socket, got {count}", hint=_HINT)
    try:
        sock = socket.socket(fileno=_FIRST)
    except OSError as error:
        raise BadConfiguration(
            f"descriptor {_FIRST} from systemd is not a socket: {error.strerror}", hint=_HINT
        ) from error
    listens = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    if (sock.family, sock.type, bool(listens)) != (socket.AF_UNIX, socket.SOCK_STREAM, True):
        sock.close()
        raise BadConfiguration("the socket that systemd passed is not a listening Unix stream socket", hint=_HINT)
    sock.set_inheritable(False)
    sock.setblocking(False)
    return close_socket_in_children(sock)


def activated_listener(sock: socket.socket, path: str, group: str) -> ActivatedListener:
    """Serves `path` on a duplicate of the activated socket, so that the socket outlives an agent that cannot start.

    Raises:
        BadConfiguration: `path` does not lead to this socket.
    """
    bound = sock.getsockname()
    file = file_identity(path)
    if bound != path or file is None:
        raise BadConfiguration(
            f"systemd listens on {bound or 'no path'}, but api.socket is {path or 'off'}", hint=_HINT
        )
    wanted = group_id(group)
    owner = Path(path).stat().st_gid
    missing = group if wanted is None else ""
    return ActivatedListener(
        path, close_socket_in_children(sock.dup()), wanted if owner == wanted else None, missing, file
    )

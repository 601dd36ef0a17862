"""`PublishedWorker`: checks if a command with `--publish` serves, and tells the agent. It runs in the keeper.

The check goes to the node's address, not to loopback, because that is where callers go. A thread makes it, so that a
server that hangs cannot hold up the keeper. Whether the command must end is for `deadlines` to decide.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import socket
import threading
import time

from ...client.methods import claim_marks
from ...client.methods.holding import Holding
from ...errors import NoPermission, Refused, ShoalError
from ..events import in_thread
from ..job import host_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from typing import Any

    from ..agent_client import JobClient
    from ..job import JobTerms

# Seconds between two checks of a worker that is ready.
_READY_SECONDS = 2.0
# Bounds of the seconds between other checks. A quick server is found at once, and a slow one's log is not flooded.
_SHORTEST_SECONDS, _LONGEST_SECONDS = 0.05, 1.0
# Limit in seconds of one check.
_CHECK_SECONDS = 3.0
# Failed checks in a row after which a worker is no longer ready. One slow answer must not move all its keys.
_FAILURES = 2
# Seconds after which the log says why the worker is not ready yet.
_PATIENT_SECONDS = 60.0
# Seconds before the first search for a server on another port, and between two searches.
_SEARCH_SECONDS = 2.0
# Linux hands out ports from here on to programs that take any. PyTorch, Ray and vLLM talk to themselves on those.
_FIRST_EPHEMERAL_PORT = 32768
# The state of a socket that listens, in /proc/net/tcp.
_LISTENS = b"0A"
# Limit of the bytes that are read of an answer. A server whose answer is not read to its end logs an error.
_ANSWER_BYTES = 64 << 10
_STATUS = re.compile(rb"HTTP/\d\.\d (\d{3})")


class PublishedWorker:
    """A worker from the adoption of its claim. `changed` is called, in any thread, after each piece of news.

    `has_served`: it was ready once. `problem`: why its last check failed, or "". `refusal`: why it is not published.
    """

    def __init__(
        self, agent: JobClient, terms: JobTerms, claim_id: str, port: int, changed: Callable[[], None]
    ) -> None:
        self.has_served: bool = False
        self.problem: str = ""
        self.refusal: str = ""
        self._agent, self._terms, self._claim_id, self._port, self._changed = agent, terms, claim_id, port, changed
        self._withdrawn, self._may_check = threading.Event(), threading.Event()
        self._lock = threading.Lock()
        self._shown: dict[tuple[str, str], _Publication] = {}
        """The publications by handle and state. The agent lets the ready one cover the starting one."""
        self._told: set[str] = set()
        self._search_at = _SEARCH_SECONDS
        in_thread(self._follow)

    def started(self, port: int, arguments: Iterable[bytes]) -> None:
        """Begins the checks. Another program may have taken the first port while the command waited for its start."""
        self._port = port
        if any(b"%d" % port in word or b"SHOAL_PORT" in word for word in arguments):
            self._search_at = math.inf
        self._may_check.set()

    def withdraw(self) -> None:
        """Ends the checks and the publications. Never waits."""
        self._withdrawn.set()
        self._may_check.set()
        self._show("")

    def _follow(self) -> None:
        if host := self._host():
            self._show(address_of(host, self._port))
        self._may_check.wait()
        began, failures, is_ready = time.monotonic(), 0, False
        while not self._withdrawn.is_set():
            if not host or (failures and self.has_served):  # the node may have got another address
                host = self._host() or host
            if not host:
                self._withdrawn.wait(_LONGEST_SECONDS)
                continue
            handle = address_of(host, self._port)
            self._show(handle, is_ready=is_ready)
            problem = check(host, self._port, self._terms.health)
            failures = failures + 1 if problem else 0
            was_ready, is_ready = is_ready, not problem or (is_ready and failures < _FAILURES)
            self._show(handle, is_ready=is_ready)
            self.problem, self.has_served = problem, self.has_served or is_ready
            self._changed()
            waited = time.monotonic() - began
            if is_ready != was_ready:
                self._tell(f"is ready at {handle}" if is_ready else f"is no longer ready: {problem}")
            elif not self.has_served:
                self._explain(host, waited)
            pause = min(max(waited / 20, _SHORTEST_SECONDS), _LONGEST_SECONDS) if problem else _READY_SECONDS
            self._withdrawn.wait(pause)

    def _host(self) -> str:
        """Returns the address of this node; "" while it has none, or its agent is away."""
        with contextlib.suppress(ShoalError):
            return host_of(self._agent.call("status").get("addr", ""))
        return ""

    def _show(self, handle: str, *, is_ready: bool = False) -> None:
        with self._lock:
            states = () if self._withdrawn.is_set() else ("starting", "ready") if is_ready else ("starting",)
            wanted = [(handle, state) for state in states]
            for key in [key for key in self._shown if key not in wanted]:
                self._shown.pop(key).withdraw()
            for key in [key for key in wanted if key not in self._shown]:
                names = {"runtime": self._terms.publish, "instance": self._claim_id, "claim_id": self._claim_id}
                names |= {"labels": self._terms.labels or {}}
                is_first = key[1] == "starting" and not self.has_served
                refused = self._refused if is_first else None
                self._shown[key] = _Publication(self._agent, names | {"handle": handle, "state": key[1]}, refused)

    def _refused(self, error: ShoalError) -> None:
        self.refusal = f"the worker {self._terms.publish} cannot be published: {error.message}"
        self._changed()

    def _explain(self, host: str, waited: float) -> None:
        """Tells, once each, the likely mistakes that keep a worker from becoming ready."""
        if "loopback" not in self._told and (loopback := _only_on_loopback(host, self._port)):
            self._told.add("loopback")
            everywhere = "::" if ":" in host else "0.0.0.0"  # noqa: S104 - only advice
            self._tell(
                f"listens only on loopback ({address_of(loopback, self._port)}), where other nodes cannot reach it;"
                f" let it listen on {host} or {everywhere}, for example with --host {everywhere}"
            )
        elif not self._told and (other := self._other_port(host, waited)):
            self._told.add("port")
            self._tell(
                f"listens on port {other}, but callers are sent to {self._port};"
                " give it its port as {port} in the command, or let it read SHOAL_PORT"
            )
        elif not self._told and waited > _PATIENT_SECONDS:
            self._told.add("slow")
            self._tell(f"is not ready yet: {self.problem}; it gets its port as {{port}} and as SHOAL_PORT")

    def _other_port(self, host: str, waited: float) -> int | None:
        """Returns a port that the command has chosen itself, while nothing listens on its own.

        Silence proves nothing, because the command may read SHOAL_PORT once its model is loaded.
        """
        if waited < self._search_at:
            return None
        self._search_at = waited + _SEARCH_SECONDS
        ports = listening_ports(claim_marks.under_claim(self._claim_id, os.getuid()))
        if self._port in ports or not check(host, self._port):  # a container's port is opened by its daemon
            return None
        return min((port for port in ports if port < _FIRST_EPHEMERAL_PORT), default=None)

    def _tell(self, text: str) -> None:
        with contextlib.suppress(OSError):
            if not self._withdrawn.is_set():
                os.write(2, f"shoal: the worker {self._terms.publish} {text}\n".encode())


class _Publication(Holding):
    """A publication that a thread holds, and makes again after any error. `refused` hears if it never succeeded."""

    def __init__(self, agent: JobClient, args: Mapping[str, Any], refused: Callable[[ShoalError], None] | None) -> None:
        super().__init__("publish_runtime", args)
        self._refused = refused
        in_thread(lambda: agent.maintain(self))

    def take(self, answer: Mapping[str, Any]) -> None:  # noqa: ARG002 - any answer is a success
        self._refused = None

    def interrupted(self, error: ShoalError) -> float:
        if self._refused is not None and isinstance(error, Refused | NoPermission):
            self._refused(error)
        return super().interrupted(error)

    def withdraw(self) -> None:
        self.end()
        self.give_up()


def address_of(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def check(host: str, port: int, path: str = "") -> str:
    """Returns why the server does not serve, or "". It must accept, and answer a GET of `path`, if any, with 2xx."""
    address, until = address_of(host, port), time.monotonic() + _CHECK_SECONDS
    try:
        # As bytes, the host needs no codec, which Python would import now.
        family, kind, _, _, target = socket.getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as connection:
            connection.settimeout(_CHECK_SECONDS)
            connection.connect(target)
            if not path:
                return ""
            request = f"GET {path} HTTP/1.1\r\nHost: {address}\r\nUser-Agent: shoal\r\nConnection: close\r\n\r\n"
            connection.sendall(request.encode())
            status = _STATUS.match(_answer(connection, until))
    except ConnectionRefusedError:
        return f"nothing listens on {address}"
    except TimeoutError:
        return f"{address} does not answer in {_CHECK_SECONDS:g} s"
    except OSError as error:
        return f"{address} cannot be reached: {error.strerror}"
    if status is None:
        return f"{address} does not answer GET {path} in HTTP"
    return "" if status[1].startswith(b"2") else f"{address} answers GET {path} with {status[1].decode()}"


def _answer(connection: socket.socket, until: float) -> bytes:
    """Returns the beginning of an answer. Once its status is known, the rest gets only a moment, and may fail."""
    answer = b""
    while len(answer) < _ANSWER_BYTES and (left := until - time.monotonic()) > 0:
        has_status = _STATUS.match(answer) is not None
        connection.settimeout(min(left, _SHORTEST_SECONDS) if has_status else left)
        try:
            part = connection.recv(_ANSWER_BYTES)
        except OSError:
            if has_status:
                break
            raise
        if not part:
            break
        answer += part
    return answer


def listening_ports(pids: Iterable[int]) -> set[int]:
    """Returns the TCP ports on which these processes listen. Without /proc it finds none."""
    opened: set[str] = set()
    for pid in pids:
        with contextlib.suppress(OSError):  # it has just ended
            for descriptor in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    opened.add(os.readlink(f"/proc/{pid}/fd/{descriptor}"))
    ports: set[int] = set()
    for path in ("/proc/net/tcp", "/proc/net/tcp6"):
        with contextlib.suppress(OSError), open(path, "rb") as table:
            for row in map(bytes.split, table):
                local, state, inode = row[1], row[3], row[9]
                if state == _LISTENS and f"socket:[{inode.decode()}]" in opened:
                    ports.add(int(local.rpartition(b":")[2], 16))
    return ports


def _only_on_loopback(host: str, port: int) -> str:
    """Returns the loopback address on which the port accepts, unless it does so on `host` too; otherwise ""."""
    if not check(host, port):
        return ""
    loopback = next((each for each in ("127.0.0.1", "::1") if not check(each, port)), "")
    # The server may have begun to listen a moment ago.
    return loopback if loopback and check(host, port) else ""

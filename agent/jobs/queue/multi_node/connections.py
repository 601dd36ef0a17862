"""The connections to a queue: to one on this node, which is started on demand, and to another node's, through ssh."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from .....capabilities.record.release_features import is_older
from .... import __version__
from ....client.connection import is_from_signal_handler
from ....client.protocol import InterruptedRead, raise_if_interrupted
from ....errors import Refused, ShoalError, UnknownCall, Unreachable, from_wire
from ... import BRIDGE_FLAG
from ...detached import state_dirs
from ...detached.runner_messages import ReadLog, read_log_part
from ...model.plain import JobMessage
from ...system import events
from ...system.ssh import LOGIN_TIMEOUT_SECONDS, SshEnvironment
from ..batch import JobId
from ..client_messages import FetchLog, KeyedQueueCall, ListTasks, QueueAnswer, QueueCall, is_submission
from ..files import LOG_FILE, STORE_FILE, TAKEOVER_SEPARATOR, connect_to_queue, damaged_store_warnings, peer_pid
from ..process.inheritance import read_process_limits
from ..process.launch import QueueDiedAtStart, launch_queue

if TYPE_CHECKING:
    from ....client.client import Client

# The fields of a task that a queue of release 0.3 does not send.
_UNDEFINED: dict[str, Any] = dict.fromkeys(
    ("command", "directory", "demand", "time_s", "options", "gpus", "edited_script", "warnings")
)

# Limit in seconds to reach a queue. One that is ending holds its lock for a moment, and a new one checks its store.
_START_SECONDS = 30.0
_PAUSE_SECONDS = 0.05
# Limit in seconds for an answer, beyond what a request itself waits.
_ANSWER_SECONDS = 120.0
# The same for another node's queue, which may have died meanwhile. The slowest answer, a part of a log, has 45 s.
_FAR_SECONDS = 60.0
# Limit of queues that one request may see die.
_MAX_CRASHES = 5
# Limit of queue processes that die at their start. A single death may be a kill, and no fault of the queue.
_MAX_DEATHS = 3
# How often one `submit` may replace a queue that has tighter limits, and the seconds for which other clients wait, so
# that this `submit` starts the next queue.
_MAX_SUCCESSORS, _SUCCESSOR_SECONDS = 2, 0.5


class QueueClient(ABC):
    """A queue. `job_id_suffix`: what its ids end with for this caller."""

    job_id_suffix: str = ""

    @property
    def exists(self) -> bool:
        """False if the user has never submitted here, so that a listing need not start a queue."""
        return True

    def warnings(self) -> list[str]:
        return []

    def call(self, request: JobMessage) -> Mapping[str, Any]:
        """Returns the result of a request of `client_messages`. Raises ShoalError."""
        answer = self.send_raw_request(request.to_map())
        if answer.error is not None:
            raise from_wire(answer.error)
        return answer.result or {}

    @abstractmethod
    def send_raw_request(self, request: Mapping[str, Any]) -> QueueAnswer: ...

    def list_tasks(self, target: JobId | None) -> Iterator[dict[str, Any]]:
        """Yields the tasks of an id, or all, with their paths and lines as text."""
        request = ListTasks(target=target)
        while True:
            page = self.call(request)
            definitions = {job: _decode_definition(each) for job, each in page.get("definitions", {}).items()}
            for task in page["tasks"]:
                yield _UNDEFINED | definitions.get(str(task["job"]), {}) | self._decode_task(task)
            if page["next"] is None:
                return
            request = request.replace(after=page["next"])

    def read_log(self, log: Mapping[str, str], offset: int = 0) -> Iterator[bytes]:
        """Yields the rest of one of a task's `logs`. If its node is away, a shared file system may have it."""
        request = FetchLog(node_id=log["node_id"], node=log["node"], path=os.fsencode(log["path"]), offset=offset)
        while True:
            try:
                part = self.call(request)
            except Unreachable as error:
                if (part := read_log_part(ReadLog(path=request.path, offset=request.offset)).to_map())["problem"]:
                    raise
                raise_if_interrupted(error)
            if part["problem"]:
                raise Refused(f"{part['problem']} on {log['node']}")
            if not part["data"]:
                return
            yield part["data"]
            request = request.replace(offset=request.offset + len(part["data"]))

    def _decode_task(self, task: Mapping[str, Any]) -> dict[str, Any]:
        texts = {name: task[name] and os.fsdecode(task[name]) for name in ("line", "log")}
        logs = [{**log, "path": os.fsdecode(log["path"])} for log in task["logs"]]
        return {**task, **texts, "logs": logs, "id": task["id"] + self.job_id_suffix}


def _decode_definition(given: Mapping[str, Any]) -> dict[str, Any]:
    return {**given, "command": [*map(os.fsdecode, given["command"])], "directory": os.fsdecode(given["directory"])}


class LocalQueue(QueueClient):
    """This user's queue at the node of an agent. `key` names the directory of another queue on this machine.

    A queue is started only by the node that owns its directory. So the queue of an earlier id of this node can be
    reached only while it still runs.
    """

    def __init__(self, agent_socket: str, node_id: str, key: str = "") -> None:
        self.agent_socket: str = os.path.abspath(agent_socket)
        self.node_id: str = node_id
        self._key, self._directory = key, state_dirs.node_directory(key or node_id)
        self._has_tried_to_replace = False

    @property
    def exists(self) -> bool:
        return os.path.exists(os.path.join(self._directory, STORE_FILE))

    def warnings(self) -> list[str]:
        return list(damaged_store_warnings(self._directory))

    def send_raw_request(self, request: Mapping[str, Any]) -> QueueAnswer:
        """Sends a request, and then replaces a queue of an older release. A request that it did not know is resent."""
        answer, pid = self._send_with_retries(request)
        if not (pid and self._may_start_process and is_older(answer.release, __version__)):
            return answer
        from ..process.compat_replacement import should_replace_older_queue

        if answer.error is not None and answer.error["kind"] == UnknownCall.kind:
            if should_replace_older_queue(pid, is_needed=True):
                launch_queue(self._directory, self.agent_socket, replaced_pid=pid)
                return self._send_with_retries(request)[0]
        elif (
            answer.error is None and not self._has_tried_to_replace and should_replace_older_queue(pid, is_needed=False)
        ):
            self._has_tried_to_replace = True
            with contextlib.suppress(ShoalError, OSError):  # the answer stands, and may be the id of a new job
                launch_queue(self._directory, self.agent_socket, replaced_pid=pid)
        return answer

    @property
    def _may_start_process(self) -> bool:
        return not self._key or (self.exists and self._key.startswith(self.node_id + TAKEOVER_SEPARATOR))

    def _send_with_retries(self, request: Mapping[str, Any]) -> tuple[QueueAnswer, int]:
        """Returns the answer, and the pid of the queue that gave it."""
        directory = b"/"
        with contextlib.suppress(OSError):
            directory = os.getcwdb()
        call = QueueCall(request=request, caller=SshEnvironment(variables=dict(os.environb), directory=directory))
        for tried in range(_MAX_CRASHES):
            if is_submission(request):
                call = call.replace(inheritance=read_process_limits() if tried < _MAX_SUCCESSORS else None)
            elif tried:
                time.sleep(_SUCCESSOR_SECONDS)
            with self._connect_or_start() as connection:
                pid = peer_pid(connection)
                events.send_message(connection.fileno(), call)
                connection.settimeout(_ANSWER_SECONDS + request.get("seconds", 0))
                try:
                    connection.recv(1, socket.MSG_PEEK)
                except TimeoutError as error:
                    if is_from_signal_handler(error, connection):
                        raise InterruptedRead("a signal has ended the wait for your queue") from error
                    raise Unreachable("your queue does not answer", hint=f"see {self._directory}/{LOG_FILE}") from None
                except OSError:
                    continue
                if isinstance(answer := next(events.read_messages(connection.fileno()), None), QueueAnswer):
                    return answer, pid
        raise Unreachable("your queue ends before it answers", hint=f"see {self._directory}/{LOG_FILE}")

    def _connect_or_start(self) -> socket.socket:
        give_up, deaths = time.monotonic() + _START_SECONDS, 0
        while True:
            try:
                return connect_to_queue(self._directory)
            except OSError as error:
                if time.monotonic() > give_up:
                    what = f"cannot reach your queue in {self._directory}: {error}"
                    raise Unreachable(what, hint=f"see {self._directory}/{LOG_FILE}") from None
            if not self._key:
                state_dirs.make_private_directory(self._directory)
            elif not self._may_start_process:
                raise Unreachable(f"the queue of {self._directory} does not run")
            try:
                if not launch_queue(self._directory, self.agent_socket):
                    time.sleep(_PAUSE_SECONDS)
            except QueueDiedAtStart:
                if (deaths := deaths + 1) == _MAX_DEATHS:
                    raise


class RemoteQueue(QueueClient):
    """This user's queue at another node.

    `key`: as for `LocalQueue`. `caller`: whose ssh logs in; by default our own.
    """

    def __init__(self, agent: Client, node: str, key: str = "", caller: SshEnvironment | None = None) -> None:
        from ..remote_process import RemoteProcess

        row = agent.call("show", {"node": node})["node"]
        self._node, self._key, self._bridge = row["name"], key, RemoteProcess(node)
        self.job_id_suffix: str = f"@{row['name'] if node == row['node_id'] else node}"
        with self._disconnect_after(LOGIN_TIMEOUT_SECONDS):
            self._bridge.connect(
                agent, caller or SshEnvironment(variables=dict(os.environb), directory=b"."), BRIDGE_FLAG
            )
        weakref.finalize(self, _close_bridge, self._bridge.write_fd, self._bridge.messages, os.getpid())

    @contextlib.contextmanager
    def _disconnect_after(self, seconds: float) -> Generator[None]:
        """Ends the connection if the block takes longer. ssh waits for hours for a node that has lost its power."""
        is_over = threading.Event()
        events.start_daemon_thread(lambda: is_over.wait(seconds) or self._bridge.kill())
        try:
            yield
        except TimeoutError as error:  # of a signal handler
            self._bridge.kill()  # no later request may be carried out, because nothing reads its answer
            raise InterruptedRead(f"a signal has ended the wait for {self._node}") from error
        finally:
            is_over.set()

    def send_raw_request(self, request: Mapping[str, Any]) -> QueueAnswer:
        call = KeyedQueueCall(request=request, key=self._key) if self._key else QueueCall(request=request)
        with self._disconnect_after(_FAR_SECONDS + request.get("seconds", 0)):
            events.send_message(self._bridge.write_fd, call)
            answer = next(self._bridge.messages, None)
        if not isinstance(answer, QueueAnswer):
            raise Unreachable(f"lost the connection to {self._node}")
        if answer.result is None and answer.error is None:
            raise Unreachable(f"shoal on {self._node} is too old to reach a second queue")
        return answer


def _close_bridge(writing: int, messages: Iterator[JobMessage], owner_pid: int) -> None:
    """Closes the bridge's input, so that the bridge and ssh exit. A thread reaps ssh, which may hang on a cut link."""
    # In a forked child, the pipes were closed at the fork, and their descriptor numbers may now refer to other files.
    if os.getpid() != owner_pid:
        return
    events.close_descriptors(writing)
    with contextlib.suppress(ShoalError, RuntimeError):  # no thread starts while Python ends
        events.start_daemon_thread(lambda: list(messages))

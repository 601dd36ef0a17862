"""Clients for job queues: `LocalQueue` starts this node's queue on demand, and `RemoteQueue` connects over ssh."""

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
from .....capabilities.support.timed_waits import wait_for_event
from .....capabilities.values.decimals import parse_fraction
from .... import __version__
from ....client.connection import is_from_signal_handler
from ....client.protocol import InterruptedRead, raise_if_interrupted
from ....errors import Refused, ShoalError, UnknownCall, Unreachable, from_wire
from ... import BRIDGE_FLAG
from ...detached.runner_messages import ReadLog, read_log_part
from ...model.plain import JobMessage
from ...system import events, state_dirs
from ...system.ssh import LOGIN_TIMEOUT_SECONDS, SshEnvironment
from ..batch import JobId
from ..client_messages import (
    FetchLog,
    KeyedQueueCall,
    ListTasks,
    ListTasksOfAttempt,
    QueueAnswer,
    QueueCall,
    is_submission,
)
from ..files import LOG_FILE, STORE_FILE, TAKEOVER_SEPARATOR, connect_to_queue, damaged_store_warnings, peer_pid
from ..process.inheritance import read_process_limits
from ..process.launch import QueueDiedAtStart, launch_queue

if TYPE_CHECKING:
    from ....client.client import Client

# Timeout in seconds for connecting to a local queue. It allows time for an old queue process to exit, and for a new one
# to check its database.
_CONNECT_TIMEOUT_SECONDS = 30.0
_CONNECT_RETRY_SECONDS = 0.05
# Timeout in seconds for a local queue's answer, in addition to any time that the request asks the queue to wait.
_LOCAL_TIMEOUT_SECONDS = 120.0
# Timeout in seconds for the answer of a queue on another node, which may have died. The slowest request, for a part of
# a log, may take 45 s.
_REMOTE_TIMEOUT_SECONDS = 60.0
# Maximum number of times that one request is sent to queue processes that exit before they answer.
_MAX_CRASHES = 5
# Maximum number of tries to launch a queue process that dies at startup. One death is not conclusive, because somebody
# may have killed the process.
_MAX_FAILED_LAUNCHES = 3
# Maximum number of times that one `submit` may replace a queue process that has tighter resource limits than its own.
_MAX_REPLACEMENTS = 2
# Seconds for which a client waits before it restarts a queue that has exited. The queue may have exited so that a
# `submit` with looser resource limits can restart it, and that `submit` must come first.
_REPLACEMENT_WAIT_SECONDS = 0.5


class QueueClient(ABC):
    """A client for one job queue. `job_id_suffix`, such as `@NODE`, is appended to the job ids that it lists."""

    job_id_suffix: str = ""

    @property
    def exists(self) -> bool:
        """False if the user has never submitted a job to this queue, so that a listing need not start the queue."""
        return True

    def warnings(self) -> list[str]:
        return []

    def call(self, request: JobMessage) -> Mapping[str, Any]:
        """Sends a request from `client_messages` to the queue, and returns the result. Raises ShoalError."""
        answer = self.send_raw_request(request.to_map())
        if answer.error is not None:
            raise from_wire(answer.error)
        return answer.result or {}

    @abstractmethod
    def send_raw_request(self, request: Mapping[str, Any]) -> QueueAnswer: ...

    def list_tasks(self, target: JobId | None, attempt: int | None = None) -> Iterator[dict[str, Any]]:
        """Yields the tasks of `target`, or all tasks if it is None.

        Their `logs` are those of `attempt`, or else of the last attempt. Paths and commands are decoded to text.
        """
        request = ListTasks(target=target) if attempt is None else ListTasksOfAttempt(target=target, attempt=attempt)
        while True:
            page = self.call(request)
            definitions = {job: _decode_job_definition(raw) for job, raw in page["definitions"].items()}
            for task in page["tasks"]:
                yield definitions[str(task["job"])] | self._decode_task_report(task)
            if page["next"] is None:
                return
            request = request.replace(after=page["next"])

    def read_log(self, log: Mapping[str, str], offset: int = 0) -> Iterator[bytes]:
        """Yields the content of a log from `offset` on, in chunks. `log` is an entry of a task's `logs`."""
        request = FetchLog(node_id=log["node_id"], node=log["node"], path=os.fsencode(log["path"]), offset=offset)
        while True:
            try:
                part = self.call(request)
            except Unreachable as error:
                # The log's node is unreachable, but the file may be on a shared file system. Try to read it locally.
                part = read_log_part(ReadLog(path=request.path, offset=request.offset)).to_map()
                if part["problem"]:
                    raise
                raise_if_interrupted(error)
            if part["problem"]:
                raise Refused(f"{part['problem']} on {log['node']}")
            if not part["data"]:
                return
            yield part["data"]
            request = request.replace(offset=request.offset + len(part["data"]))

            # Read the rest directly if this process sees the file that the runner has read. In a container, the same
            # path may name another file.
            while part.get("file") and self._is_this_node(log["node_id"]):
                local_part = read_log_part(ReadLog(path=request.path, offset=request.offset))
                if local_part.file != part["file"]:
                    break
                if not local_part.data:
                    return
                yield local_part.data
                request = request.replace(offset=request.offset + len(local_part.data))

    def _is_this_node(self, node_id: str) -> bool:  # noqa: ARG002 - for subclasses
        """Returns True if this process is known to run on that node. Inodes identify files only within a machine."""
        return False

    def _decode_task_report(self, task: Mapping[str, Any]) -> dict[str, Any]:
        texts = {name: task[name] and os.fsdecode(task[name]) for name in ("line", "log")}
        logs = [{**log, "path": os.fsdecode(log["path"])} for log in task["logs"]]
        return {**task, **texts, "logs": logs, "id": task["id"] + self.job_id_suffix}


def _decode_job_definition(definition: Mapping[str, Any]) -> dict[str, Any]:
    return {
        **definition,
        "command": [*map(os.fsdecode, definition["command"])],
        "directory": os.fsdecode(definition["directory"]),
        "demand": {name: _amount_of_fixed_type(name, amount) for name, amount in definition["demand"].items()},
    }


def _amount_of_fixed_type(name: str, amount: Any) -> Any:
    """Returns CPUs and GPUs as a number, and memory as text. A job stores each in the type that its user gave."""
    if name in ("memory", "gpu_memory") and not isinstance(amount, str):
        return f"{amount}MiB"
    if name not in ("cpus", "gpus") or not isinstance(amount, str):
        return amount
    numerator, denominator = parse_fraction(amount.replace("m", "").strip())
    if "m" in amount:  # thousandths, as in 500m
        denominator *= 1000
    return numerator / denominator if numerator % denominator else numerator // denominator


class LocalQueue(QueueClient):
    """A client for this user's job queue on the agent's node. `key` selects another queue's directory on this machine.

    Only the node that owns a queue's directory starts that queue. So the queue of an earlier id of this node can be
    reached only while it still runs.
    """

    def __init__(self, agent_socket: str, node_id: str, key: str = "") -> None:
        self.agent_socket: str = os.path.abspath(agent_socket)
        self.node_id: str = node_id
        self._key = key
        self._directory = state_dirs.node_directory(key or node_id)
        self._has_tried_to_replace = False

    @property
    def exists(self) -> bool:
        return os.path.exists(os.path.join(self._directory, STORE_FILE))

    def _is_this_node(self, node_id: str) -> bool:
        return node_id == self.node_id

    def warnings(self) -> list[str]:
        return list(damaged_store_warnings(self._directory))

    def send_raw_request(self, request: Mapping[str, Any]) -> QueueAnswer:
        """Sends a request. If the answer comes from a queue process of an older release, may replace that process."""
        answer, pid = self._send_with_retries(request)
        is_outdated = pid and self._may_start_process and is_older(answer.release, __version__)
        if not is_outdated:
            return answer
        from ..process.replacement import should_replace_older_queue

        if answer.error is not None:
            # If the old queue does not know the request, replace the queue and send the request again.
            if answer.error["kind"] == UnknownCall.kind and should_replace_older_queue(pid, is_needed=True):
                launch_queue(self._directory, self.agent_socket, replaced_pid=pid)
                answer, _ = self._send_with_retries(request)
        elif not self._has_tried_to_replace and should_replace_older_queue(pid, is_needed=False):
            self._has_tried_to_replace = True
            # Ignore a failed replacement: the caller must still get the answer, which may hold the id of a new job.
            with contextlib.suppress(ShoalError, OSError):
                launch_queue(self._directory, self.agent_socket, replaced_pid=pid)
        return answer

    @property
    def _may_start_process(self) -> bool:
        """True if this node owns the queue: it is the node's own queue, or a queue that the node has taken over."""
        return not self._key or (self.exists and self._key.startswith(self.node_id + TAKEOVER_SEPARATOR))

    def _send_with_retries(self, request: Mapping[str, Any]) -> tuple[QueueAnswer, int]:
        """Sends a request, and resends it if the queue exits before answering.

        Returns the answer and the queue's pid.
        """
        working_directory = b"/"
        with contextlib.suppress(OSError):
            working_directory = os.getcwdb()
        ssh_environment = SshEnvironment(variables=dict(os.environb), directory=working_directory)
        call = QueueCall(request=request, caller=ssh_environment)
        for retries in range(_MAX_CRASHES):
            # A submission includes this process's resource limits. If the queue's limits are tighter, the queue exits,
            # and the retry launches a new queue with ours. Other requests pause before a retry, so that they do not
            # launch the new queue ahead of such a submission.
            if is_submission(request):
                call = call.replace(inheritance=read_process_limits() if retries < _MAX_REPLACEMENTS else None)
            elif retries:
                time.sleep(_REPLACEMENT_WAIT_SECONDS)
            with self._connect_or_start() as connection:
                pid = peer_pid(connection)
                events.send_message(connection.fileno(), call)
                connection.settimeout(_LOCAL_TIMEOUT_SECONDS + request.get("seconds", 0))
                try:
                    connection.recv(1, socket.MSG_PEEK)  # wait for the answer's first byte, without consuming it
                except TimeoutError as error:
                    if is_from_signal_handler(error, connection):
                        raise InterruptedRead("a signal has ended the wait for your queue") from error
                    raise Unreachable("your queue does not answer", hint=f"see {self._directory}/{LOG_FILE}") from None
                except OSError:
                    continue
                answer = next(events.read_messages(connection.fileno()), None)
                if isinstance(answer, QueueAnswer):
                    return answer, pid
        raise Unreachable("your queue ends before it answers", hint=f"see {self._directory}/{LOG_FILE}")

    def _connect_or_start(self) -> socket.socket:
        """Returns a connection to the job queue, and launches the queue's process first if it is not running.

        Raises Unreachable after a timeout, if the process keeps dying at startup, or if it does not run and this node
        may not launch it.
        """
        deadline = time.monotonic() + _CONNECT_TIMEOUT_SECONDS
        failed_launches = 0
        while True:
            try:
                return connect_to_queue(self._directory)
            except OSError as error:
                if time.monotonic() > deadline:
                    message = f"cannot reach your queue in {self._directory}: {error}"
                    raise Unreachable(message, hint=f"see {self._directory}/{LOG_FILE}") from None
            # No queue is listening. Check that this node may launch it: it must be the node's own queue, or one that
            # the node has taken over.
            is_nodes_own_queue = not self._key
            if is_nodes_own_queue:
                state_dirs.make_private_directory(self._directory)
            elif not self._may_start_process:
                raise Unreachable(f"the queue of {self._directory} does not run")
            try:
                if not launch_queue(self._directory, self.agent_socket):
                    time.sleep(_CONNECT_RETRY_SECONDS)  # another process holds the queue's lock
            except QueueDiedAtStart:
                failed_launches += 1
                if failed_launches == _MAX_FAILED_LAUNCHES:
                    raise


class RemoteQueue(QueueClient):
    """A client for this user's job queue on another node, connected over ssh.

    `key` selects a queue directory other than that node's own. `caller` is the environment in which ssh runs; the
    default is this process's environment.
    """

    def __init__(self, agent: Client, node: str, key: str = "", caller: SshEnvironment | None = None) -> None:
        from ..remote_process import RemoteProcess

        row = agent.call("show", {"node": node})["node"]
        self._node = row["name"]
        self._key = key
        self._bridge = RemoteProcess(node)
        self.job_id_suffix: str = f"@{row['name'] if node == row['node_id'] else node}"
        with self._disconnect_after(LOGIN_TIMEOUT_SECONDS):
            self._bridge.connect(
                agent, caller or SshEnvironment(variables=dict(os.environb), directory=b"."), BRIDGE_FLAG
            )
        weakref.finalize(self, _close_ssh_connection, self._bridge.write_fd, self._bridge.messages, os.getpid())

    @contextlib.contextmanager
    def _disconnect_after(self, seconds: float) -> Generator[None]:
        """Kills the ssh connection if the block takes longer than `seconds`.

        On its own, ssh would wait for hours for a node that has lost power.
        """
        block_finished = threading.Event()
        events.start_daemon_thread(lambda: wait_for_event(block_finished, seconds) or self._bridge.kill())
        try:
            yield
        except TimeoutError as error:  # raised by a signal handler of the calling program
            # The caller has stopped waiting. Disconnect, or the remote queue would carry out later requests whose
            # answers nobody reads.
            self._bridge.kill()
            raise InterruptedRead(f"a signal has ended the wait for {self._node}") from error
        finally:
            block_finished.set()

    def send_raw_request(self, request: Mapping[str, Any]) -> QueueAnswer:
        call = KeyedQueueCall(request=request, key=self._key) if self._key else QueueCall(request=request)
        with self._disconnect_after(_REMOTE_TIMEOUT_SECONDS + request.get("seconds", 0)):
            events.send_message(self._bridge.write_fd, call)
            answer = next(self._bridge.messages, None)
        if not isinstance(answer, QueueAnswer):
            raise Unreachable(f"lost the connection to {self._node}")
        return answer


def _close_ssh_connection(write_fd: int, messages: Iterator[JobMessage], owner_pid: int) -> None:
    """Closes the input of ssh, so that ssh and the remote process exit.

    A background thread reaps ssh, because ssh may hang if the network is cut.
    """
    # In a forked child, the pipes were closed at the fork, and their descriptor numbers may now refer to other files.
    if os.getpid() != owner_pid:
        return
    events.close_descriptors(write_fd)
    with contextlib.suppress(ShoalError, RuntimeError):  # threads cannot start during interpreter shutdown
        events.start_daemon_thread(lambda: list(messages))

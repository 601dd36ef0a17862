"""`HomeQueue`: a queue whose store lies in this user's home, but is not this node's own."""

from __future__ import annotations

import copy
import functools
import math
import time
import weakref
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ....client.client import Client
from ....client.protocol import InterruptedRead
from ....errors import ShoalError, UnknownNode, Unreachable
from ...claiming.agent_client import JobClient, missed_peers
from ...detached.state_dirs import KEPT_SECONDS
from ...model.plain import read_message
from ...system.ssh import SshCaller
from ..client_messages import FetchLog, ListJobs, QueueAnswer
from ..files import is_listening, is_of_this_machine
from .connections import AnyQueue, FarQueue, OwnQueue

if TYPE_CHECKING:
    from .home_stores import HomeStore
    from .store_snapshot import StoredJobs

# Seconds after a failure for which listings come from the store without another login.
_RETRY_SECONDS = 60.0
_AGENT_SECONDS = 10.0
# Least number of digits that stand for the id of a node that the agent no longer knows.
ID_DIGITS = 8
# Limit of the stores that stay open. A home has one for each node that its user has ever submitted on.
_OPEN_STORES = 64
_with_open_store: list[weakref.ref[HomeQueue]] = []


def node_row(agent: Client, node: str) -> Mapping[str, Any] | None:
    try:
        return agent.call("show", {"node": node})["node"]
    except UnknownNode:
        return None


def is_living(node: Mapping[str, Any] | None) -> bool:
    return node is not None and node["state"] not in ("dead", "left")


class HomeQueue(AnyQueue):
    """Asks the queue's process if it is reachable. Otherwise answers from the store, and sets `problem`.

    `name`: the NODE in this queue's job ids, such as `17@NODE`. `caller`: as for `FarQueue`.
    """

    def __init__(
        self, agent_socket: str, own_id: str, store: HomeStore, name: str, caller: SshCaller | None = None
    ) -> None:
        self._agent_socket, self._own_id, self._caller = agent_socket, own_id, caller
        self.store: HomeStore = store
        self.name: str = name
        self.suffix: str = f"@{name}"
        self.problem: Unreachable | None = None
        self._live: AnyQueue | None = None
        self._failed_at = -math.inf

    @functools.cached_property
    def stored(self) -> StoredJobs:
        from .store_snapshot import StoredJobs  # sqlite3 is slow to import

        stored = StoredJobs(self.store.directory)
        _note_open_store(self)
        return stored

    @functools.cached_property
    def queue_id(self) -> str:
        return self.stored.store.queue_id

    @functools.cached_property
    def _job_ids(self) -> set[int]:
        return set(self.stored.store.ids())

    def has(self, job: int) -> bool:
        return job in self._job_ids

    def has_unfinished(self) -> bool:
        return self.stored.store.has_unfinished()

    def is_named(self, node: str) -> bool:
        """Returns True if `@NODE` in an id can mean this queue."""
        return node == self.name or (len(node) >= ID_DIGITS and self.store.origin.node_id.startswith(node))

    def as_stored(self, problem: str) -> HomeQueue:
        """Returns a copy that answers listings from the store, without an ssh login."""
        twin = copy.copy(self)
        _note_open_store(twin)
        twin.problem, twin._failed_at = Unreachable(problem), math.inf  # noqa: SLF001
        return twin

    @property
    def is_expired(self) -> bool:
        """True if a queue would have removed all its jobs by now. Raises ShoalError if the store cannot be read."""
        return not self.has_unfinished() and self.stored.store.last_end() < time.time() - KEPT_SECONDS

    def exchange(self, request: Mapping[str, Any]) -> QueueAnswer:
        is_recent = time.monotonic() < self._failed_at + _RETRY_SECONDS
        if self.problem is not None and is_recent:
            if (answer := self._from_store(request, self.problem.message)) is not None:
                return answer
            if isinstance(read_message(request), FetchLog):
                raise self.problem
        try:
            self._live = self._live or self._reach()
            answer = self._live.exchange(request)
        except (InterruptedRead, KeyboardInterrupt):  # in the middle of an answer, and no fault of the queue
            self._live = None
            raise
        except ShoalError as error:
            hint = error.hint if isinstance(error, Unreachable) else None
            self.problem, self._live = Unreachable(error.message, hint=hint), None
            self._failed_at = time.monotonic()
            vars(self).pop("stored", None)
            vars(self).pop("_job_ids", None)
            if (answer := self._from_store(request, error.message)) is None:
                raise self.problem from None
            return answer
        self.problem = None
        return answer

    def _from_store(self, request: Mapping[str, Any], problem: str) -> QueueAnswer | None:
        result = self.stored.answer(read_message(request), problem)
        return None if result is None else QueueAnswer(result=result)

    def _reach(self) -> AnyQueue:
        """Connects to the queue. A node that came back with a new id may still run the queue of its old id."""
        store = self.store
        if store.host_id == self._own_id:
            return OwnQueue(self._agent_socket, self._own_id, store.key)
        with JobClient(self._agent_socket, _AGENT_SECONDS) as agent:
            if is_living(host := node_row(agent, store.host_id)):
                return FarQueue(agent, store.host_id, store.key if store.is_taken_over else "", self._caller)
            if is_of_this_machine(store.directory, self._agent_socket):
                if is_listening(store.directory):
                    return OwnQueue(self._agent_socket, self._own_id, store.key)
            elif not store.is_taken_over and is_living(heir := node_row(agent, self.name)) and heir:
                try:
                    (queue := FarQueue(agent, heir["node_id"], store.key, self._caller)).ask(ListJobs(limit=0))
                except InterruptedRead:
                    raise
                except ShoalError:
                    pass
                else:
                    return queue
            raise unreachable(agent, store, self.name, host)


def _note_open_store(queue: HomeQueue) -> None:
    """Drops the oldest open store if there are too many. It closes with its last reader, and opens again on demand."""
    _with_open_store.append(weakref.ref(queue))
    if len(_with_open_store) > _OPEN_STORES and (oldest := _with_open_store.pop(0)()) is not None:
        vars(oldest).pop("stored", None)


def unreachable(agent: JobClient, store: HomeStore, name: str, host: Mapping[str, Any] | None) -> Unreachable:
    """Returns the error for a store whose host is not living, with what the user can do."""
    why, may_take_over = absence(agent, store, name, host)
    take_over = f"shoal jobs --take-over {name}"
    if may_take_over:
        return Unreachable(why, hint=f"to go on with its jobs here, run: {take_over}")
    forget = f"shoal forget {host['name'] if host else name}"
    return Unreachable(why, hint=f"if it is gone for good, an administrator runs `{forget}`, and you `{take_over}`")


def absence(agent: JobClient, store: HomeStore, name: str, host: Mapping[str, Any] | None) -> tuple[str, bool]:
    """Says what became of a store's host that is not living, and whether that allows a takeover."""
    status = agent.call("status")
    missed = next((peer for peer in missed_peers(status) if peer.get("node_id") == store.host_id), None)
    known = host or missed
    if known is not None and known.get("name"):
        name = known["name"]
    elif store.is_taken_over:
        name = f"the node that took over from {name}"
    if is_of_this_machine(store.directory, agent.socket_path) or is_living(node_row(agent, name)):
        return f"{name} has come back with a new id", True
    if known is None:
        is_forgotten = store.host_id in status.get("forgotten", ())  # an agent knows that only for some time
        return f"{name} {'was forgotten' if is_forgotten else 'is not in the cluster'}", True
    return f"{name} {'has left' if known.get('state') == 'left' else 'is down'}", "died_at" in known  # over a day ago

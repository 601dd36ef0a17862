"""`JobClient`: the clients' waiting loop and lease, for claims that another process takes over."""

from __future__ import annotations

import contextlib
import math
import os
from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ....capabilities.record.features import lacking, lacks
from ...client.checked_client import CheckedClient
from ...client.claim import NotReserved
from ...client.methods.holding import Holding
from ...client.requests import given
from ...errors import BadArgument, Refused, ShoalError, UnknownNode, UsageError
from ...protocol.claim_terms import TERMS, known_to
from ..model.plain import Plain
from ..model.spec import is_nothing

if TYPE_CHECKING:
    from ...client.hints import Answers
    from ..model.keeper_messages import CopyEnded
    from ..model.spec import ClaimRow, JobSpec

# Limit of the nodes that a text names.
_NAMED = 3
ANY_PEAK = {"policy": {"without": ["empirical_peak"]}}
"""The argument with which the peak memory of earlier runs excludes no node."""


def new_secret() -> str:
    return os.urandom(16).hex()


def job_request(spec: JobSpec, claim_id: str, avoid: list[str], *, is_submitted: bool = False) -> dict[str, Any]:
    """Returns the arguments of `reserve_held` for one try of a job, except those about waiting."""
    options = dict(spec.request.get("options", {}))
    if avoid:
        options["avoid"] = [*options.get("avoid", ()), *avoid]
    limit = given(time_s=spec.terms.time_s, grace_s=spec.terms.ending_s, options=options or None)
    limit |= given(features=([*spec.features, "submit"] if is_submitted else spec.features) or None)
    limit |= given(extendable=True if spec.terms.time_s else None, worker=spec.terms.publish or None)
    return {**spec.request, **limit, "claim_id": claim_id, "handover": new_secret()}


def only_with(version: str, features: Sequence[str], time_s: float | None = None) -> dict[str, Any]:
    """Returns the arguments with which `explain` leaves out the nodes that lack a feature, or allow less time.

    `version`: that of the agent. One before 0.5 cannot do that, so there the start is refused instead.
    """
    return {} if lacks(version, "serving") else given(features=list(features), time_s=time_s)


def node_requirement(request: Mapping[str, Any]) -> str:
    """Returns the requirement of a request. If the request has GPUs, the result also asks for a node with a GPU."""
    terms = [f"({request['requirement']})"] if request.get("requirement") else []
    if not is_nothing({name: request.get(name, 0) for name in ("gpus", "gpu_memory")}):
        terms.append("gpu_count>=1")
    return ", ".join(terms)


def avoided(request: Mapping[str, Any]) -> list[str]:
    return request.get("options", {}).get("avoid", [])


def not_avoiding(request: Mapping[str, Any], nodes: Container[str]) -> dict[str, Any]:
    """Returns the request without these among the nodes that it avoids."""
    rest = [node for node in avoided(request) if node not in nodes]
    return {**request, "options": {**request["options"], "avoid": rest}} if avoided(request) else {**request}


def missed_peers(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [*status.get("missed", ()), *status.get("long_dead", ())]


def missed_text(names: Sequence[str]) -> str:
    listed = ", ".join(names[:_NAMED]) + ", ..." * (len(names) > _NAMED)
    return (
        f"{listed} {'has' if len(names) == 1 else 'have'} not been seen for a day, or since this node's agent started"
    )


def waiting(seconds: float, waited: float = 0.0) -> dict[str, Any]:
    """Returns the arguments with which a request waits that long. `waited` keeps its age in line."""
    return {"wait_s": True if seconds == math.inf else seconds, "waited_s": waited} if seconds > 0 else {}


class NodeAbsence(Plain):
    """What this node's agent knows of a node that is dead, has left, or is not in the cluster.

    `is_forgotten`: somebody has run `forget`. `hears_others`: this node is not the one that is cut off.
    `successor_id`: the living node that has its `name` now, which may be the same machine.
    """

    name: str
    is_forgotten: bool = False
    hears_others: bool = False
    successor_id: str = ""


class JobClient(CheckedClient):
    """A client for the processes of jobs. `last_waiting`: the latest news of its wait, with more than the text."""

    last_waiting: Mapping[str, Any] | None = None

    def _log_value_warnings(self, answer: Mapping[str, Any]) -> None:
        """Logs nothing. This client's queries are internal, and whoever starts the job reports its warnings once."""

    def _next(self, answers: Answers, timeout: float | None) -> dict[str, Any]:
        answer = super()._next(answers, timeout)
        self.last_waiting = answer.get("waiting")
        return answer

    def wait_in_line(
        self, args: Mapping[str, Any], on_wait: Callable[[str, float], object] | None = None
    ) -> tuple[Answers, dict[str, Any]]:
        """Returns the stream that holds the claims until the caller closes it, and the answer. Raises NotReserved."""
        try:
            stream, answer = self._granted_by_any_release(args, on_wait)
        except NotReserved as refusal:
            self._check("reserve", args, refusal.answer)
            raise
        with contextlib.ExitStack() as unless_sound:
            unless_sound.callback(stream.close)
            self._check("reserve", args, answer)
            unless_sound.pop_all()
        return stream, answer

    def _granted_by_any_release(
        self, args: Mapping[str, Any], on_wait: Callable[[str, float], object] | None
    ) -> tuple[Answers, dict[str, Any]]:
        try:
            return self._granted(dict(args), on_wait)
        except BadArgument as error:
            name = str(error.details.get("path")).partition("[")[0]
            if "handover" not in args or all(term.name != name for term in TERMS):
                raise
            if (known := self._known_to_agent(args)) == args:
                raise
        return self._granted(known, on_wait)

    def _known_to_agent(self, args: Mapping[str, Any]) -> dict[str, Any]:
        """Leaves out what an older agent refuses. Raises Refused if the job cannot do without it.

        A job can do without its time limit, because its keeper watches the time too.
        """
        version = self.version()
        for name in args.get("features", ()):
            # The jobs of release 0.3 ran through older agents too, only without leaving older nodes out.
            if lacks("0.3.0", name) and lacks(version, name):
                raise Refused(lacking(version, name, "the agent of this node"))
        return known_to(version, args)

    def check(self, args: Mapping[str, Any]) -> None:
        """Lets the agent judge a request, and takes nothing. Raises NotReserved unless it would be granted now."""
        if lacks(self.version(), "check"):  # such an agent can only try
            self.wait_in_line(args)[0].close()
        elif (answer := self.call("reserve", {**self._known_to_agent(args), "check": True}))["verdict"] != "fits":
            raise NotReserved.of(answer)

    def knows(self, node: str) -> bool:
        try:
            with contextlib.suppress(UsageError):  # several nodes have the name
                self.call("show", {"node": node})
        except UnknownNode:
            return False
        return True

    def ruled_out(self, request: Mapping[str, Any]) -> frozenset[str]:
        """Returns those nodes on the request's avoid list that the job could not use even if they were healthy.

        The list holds the user's own entries, and one id for each faulty node, which `job_request` adds. The job could
        not use a node if the node fails `node_requirement`, if the request names a different node, or if the user
        listed the node. A node counts as listed by the user if it has any entry other than that one id.
        """
        words = avoided(request)
        if not words:
            return frozenset()
        usable = self._ids_of(words, node_requirement(request))
        if "node" in request:
            usable &= self._ids_of([request["node"]])
        own_words = Counter(words) - Counter(usable)
        usable -= self._ids_of(list(own_words))
        return frozenset(words) - usable

    def _ids_of(self, nodes: Sequence[str], requirement: str = "") -> set[str]:
        """Returns the ids of those of the named nodes that satisfy the requirement."""
        if not nodes:
            return set()
        try:
            rows = self.call("members", {"nodes": list(nodes), "requirement": requirement, "labels": False})["nodes"]
        except UnknownNode:
            # A job's avoid list may name a node that the agent no longer knows. Retry with the known nodes only.
            known = list(filter(self.knows, nodes))
            if len(known) == len(nodes):
                raise
            return self._ids_of(known, requirement)
        return {row["node_id"] for row in rows}

    def absence(self, node_id: str, name: str) -> NodeAbsence | None:
        """Returns None if the node lives. That the agent does not know a node is no sign that it was forgotten."""
        if self._living(node_id):
            return None
        status = self.call("status")
        return NodeAbsence(
            name=name,
            is_forgotten=node_id in status.get("forgotten", ()),
            hears_others=not status.get("isolated") and status["members"].get("alive", 0) > 1,
            successor_id=self._living(name),
        )

    def _living(self, wanted: str) -> str:
        """Returns the id of the one living node with this id or name, or ""."""
        try:
            node = self.call("show", {"node": wanted})["node"]
        except (UnknownNode, UsageError):
            return ""
        return "" if node["state"] in ("dead", "left") else node["node_id"]

    def missed_nodes(self, *, long_dead: bool = True) -> list[str]:
        """Returns the names of the absent nodes whose hardware is unknown. `long_dead`: also those dead for a day."""
        peers = missed_peers(self.call("status"))
        return [peer.get("name") or peer["address"] for peer in peers if long_dead or "died_at" not in peer]

    def maintain(self, holding: Holding) -> None:
        """Takes claims or a publication up, and holds them until they are lost or given up."""
        self._maintain(None, holding)

    def record_run(self, name: str, claim: ClaimRow, end: CopyEnded) -> str:
        """Lets a run steer the user's later jobs of this name. Returns why that failed, or ""."""
        measures = {"success": end.code == 0, "wall_ms": end.wall_ms, "peak_ram_mb": end.peak_mb}
        try:
            self.call("observe_own", {"node": claim["node_id"], "task": {"workload_class": name}, **measures})
        except ShoalError as error:
            return error.message
        return ""

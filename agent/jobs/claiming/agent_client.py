"""`JobClient`: the clients' waiting loop and lease, for claims that another process takes over."""

from __future__ import annotations

import contextlib
import math
import os
from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ....capabilities.record.release_features import lacks_feature, upgrade_message
from ...client.checked_client import CheckedClient
from ...client.claim import NotReserved
from ...client.methods.holding import Holding
from ...client.requests import given
from ...errors import BadArgument, Refused, ShoalError, UnknownNode, UsageError
from ...protocol.claim_terms import TERMS, known_to
from ..model.plain import PlainValue
from ..model.spec import requests_no_resources

if TYPE_CHECKING:
    from ...client.hints import Answers
    from ..model.keeper_messages import CopyEnded
    from ..model.spec import ClaimRow, JobSpec

# Limit of the nodes that a text names.
_MAX_NAMED_NODES = 3
IGNORE_PEAK_MEMORY = {"policy": {"without": ["empirical_peak"]}}
"""The argument with which the peak memory of earlier runs excludes no node."""


def new_secret() -> str:
    return os.urandom(16).hex()


def reserve_arguments(spec: JobSpec, claim_id: str, avoid: list[str], *, is_submitted: bool = False) -> dict[str, Any]:
    """Returns the arguments of `reserve_held` for one try of a job, except those about waiting."""
    options = dict(spec.request.get("options", {}))
    if avoid:
        options["avoid"] = [*options.get("avoid", ()), *avoid]
    limit = given(time_s=spec.terms.time_s, grace_s=spec.terms.stop_timeout_s, options=options or None)
    limit |= given(features=([*spec.required_features, "submit"] if is_submitted else spec.required_features) or None)
    limit |= given(extendable=True if spec.terms.time_s else None, worker=spec.terms.publish or None)
    return {**spec.request, **limit, "claim_id": claim_id, "handover": new_secret()}


def feature_filter_arguments(version: str, features: Sequence[str], time_s: float | None = None) -> dict[str, Any]:
    """Returns the arguments with which `explain` leaves out the nodes that lack a feature, or allow less time.

    `version`: that of the agent. One before 0.5 cannot do that, so there the start is refused instead.
    """
    return {} if lacks_feature(version, "serving") else given(features=list(features), time_s=time_s)


def node_requirement(request: Mapping[str, Any]) -> str:
    """Returns the requirement of a request. If the request has GPUs, the result also asks for a node with a GPU."""
    terms = [f"({request['requirement']})"] if request.get("requirement") else []
    if not requests_no_resources({name: request.get(name, 0) for name in ("gpus", "gpu_memory")}):
        terms.append("gpu_count>=1")
    return ", ".join(terms)


def avoided_nodes(request: Mapping[str, Any]) -> list[str]:
    return request.get("options", {}).get("avoid", [])


def without_avoided_nodes(request: Mapping[str, Any], nodes: Container[str]) -> dict[str, Any]:
    """Returns the request without these among the nodes that it avoids."""
    rest = [node for node in avoided_nodes(request) if node not in nodes]
    return {**request, "options": {**request["options"], "avoid": rest}} if avoided_nodes(request) else {**request}


def missing_peers(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return [*status.get("missed", ()), *status.get("long_dead", ())]


def describe_missing_nodes(names: Sequence[str]) -> str:
    listed = ", ".join(names[:_MAX_NAMED_NODES]) + ", ..." * (len(names) > _MAX_NAMED_NODES)
    return (
        f"{listed} {'has' if len(names) == 1 else 'have'} not been seen for a day, or since this node's agent started"
    )


def wait_arguments(seconds: float, waited_s: float = 0.0) -> dict[str, Any]:
    """Returns the arguments with which a request waits that long. `waited_s` keeps its age in line."""
    return {"wait_s": True if seconds == math.inf else seconds, "waited_s": waited_s} if seconds > 0 else {}


class NodeAbsence(PlainValue):
    """What this node's agent knows of a node that is dead, has left, or is not in the cluster.

    `is_forgotten`: somebody has run `forget`. `hears_others`: this node is not the one that is cut off.
    `successor_id`: the living node that has its `name` now, which may be the same machine.
    """

    name: str
    is_forgotten: bool = False
    hears_others: bool = False
    successor_id: str = ""


class JobClient(CheckedClient):
    """A client for the processes of jobs. `last_wait_status`: the latest news of its wait, with more than the text."""

    last_wait_status: Mapping[str, Any] | None = None

    def _log_value_warnings(self, answer: Mapping[str, Any]) -> None:
        """Logs nothing. This client's queries are internal, and whoever starts the job reports its warnings once."""

    def _next(self, answers: Answers, timeout: float | None) -> dict[str, Any]:
        answer = super()._next(answers, timeout)
        self.last_wait_status = answer.get("waiting")
        return answer

    def wait_for_claims(
        self, args: Mapping[str, Any], on_wait: Callable[[str, float], object] | None = None
    ) -> tuple[Answers, dict[str, Any]]:
        """Returns the stream that holds the claims until the caller closes it, and the answer. Raises NotReserved."""
        try:
            stream, answer = self._reserve_with_fallback(args, on_wait)
        except NotReserved as refusal:
            self._check("reserve", args, refusal.answer)
            raise
        with contextlib.ExitStack() as unless_sound:
            unless_sound.callback(stream.close)
            self._check("reserve", args, answer)
            unless_sound.pop_all()
        return stream, answer

    def _reserve_with_fallback(
        self, args: Mapping[str, Any], on_wait: Callable[[str, float], object] | None
    ) -> tuple[Answers, dict[str, Any]]:
        try:
            return self._granted(dict(args), on_wait)
        except BadArgument as error:
            name = str(error.details.get("path")).partition("[")[0]
            if "handover" not in args or all(term.name != name for term in TERMS):
                raise
            if (known := self._supported_arguments(args)) == args:
                raise
        return self._granted(known, on_wait)

    def _supported_arguments(self, args: Mapping[str, Any]) -> dict[str, Any]:
        """Leaves out what an older agent refuses. Raises Refused if the job cannot do without it.

        A job can do without its time limit, because its keeper watches the time too.
        """
        version = self.version()
        for name in args.get("features", ()):
            # The jobs of release 0.3 ran through older agents too, only without leaving older nodes out.
            if lacks_feature("0.3.0", name) and lacks_feature(version, name):
                raise Refused(upgrade_message(version, name, "the agent of this node"))
        return known_to(version, args)

    def dry_run_request(self, args: Mapping[str, Any]) -> None:
        """Lets the agent judge a request, and takes nothing. Raises NotReserved unless it would be granted now."""
        if lacks_feature(self.version(), "check"):  # such an agent can only try
            self.wait_for_claims(args)[0].close()
        elif (answer := self.call("reserve", {**self._supported_arguments(args), "check": True}))["verdict"] != "fits":
            raise NotReserved.of(answer)

    def knows_node(self, node: str) -> bool:
        try:
            with contextlib.suppress(UsageError):  # several nodes have the name
                self.call("show", {"node": node})
        except UnknownNode:
            return False
        return True

    def unusable_avoided_nodes(self, request: Mapping[str, Any]) -> frozenset[str]:
        """Returns those nodes on the request's avoid list that the job could not use even if they were healthy.

        The list holds the user's own entries, and one id for each faulty node, which `reserve_arguments` adds. The job
        could not use a node if the node fails `node_requirement`, if the request names a different node, or if the user
        listed the node. A node counts as listed by the user if it has any entry other than that one id.
        """
        words = avoided_nodes(request)
        if not words:
            return frozenset()
        usable = self._matching_node_ids(words, node_requirement(request))
        if "node" in request:
            usable &= self._matching_node_ids([request["node"]])
        own_words = Counter(words) - Counter(usable)
        usable -= self._matching_node_ids(list(own_words))
        return frozenset(words) - usable

    def _matching_node_ids(self, nodes: Sequence[str], requirement: str = "") -> set[str]:
        """Returns the ids of those of the named nodes that satisfy the requirement."""
        if not nodes:
            return set()
        try:
            rows = self.call("members", {"nodes": list(nodes), "requirement": requirement, "labels": False})["nodes"]
        except UnknownNode:
            # A job's avoid list may name a node that the agent no longer knows. Retry with the known nodes only.
            known = list(filter(self.knows_node, nodes))
            if len(known) == len(nodes):
                raise
            return self._matching_node_ids(known, requirement)
        return {row["node_id"] for row in rows}

    def node_absence(self, node_id: str, name: str) -> NodeAbsence | None:
        """Returns None if the node lives. That the agent does not know a node is no sign that it was forgotten."""
        if self._live_node_id(node_id):
            return None
        status = self.call("status")
        return NodeAbsence(
            name=name,
            is_forgotten=node_id in status.get("forgotten", ()),
            hears_others=not status.get("isolated") and status["members"].get("alive", 0) > 1,
            successor_id=self._live_node_id(name),
        )

    def _live_node_id(self, id_or_name: str) -> str:
        """Returns the id of the one living node with this id or name, or ""."""
        try:
            node = self.call("show", {"node": id_or_name})["node"]
        except (UnknownNode, UsageError):
            return ""
        return "" if node["state"] in ("dead", "left") else node["node_id"]

    def missing_node_names(self, *, include_long_dead: bool = True) -> list[str]:
        """Returns the names of the absent nodes whose hardware is unknown.

        `include_long_dead`: also those dead for a day.
        """
        peers = missing_peers(self.call("status"))
        return [peer.get("name") or peer["address"] for peer in peers if include_long_dead or "died_at" not in peer]

    def keep_renewing(self, holding: Holding) -> None:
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

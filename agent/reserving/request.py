"""`ReserveRequest`: a caller's request to choose nodes and claim resources on them. `Outcome`: its result."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Hashable, Mapping
from functools import cached_property
from typing import Any, NamedTuple

import attrs

from ...capabilities.support.phrases import and_more
from ...placement.groups.parts import Fallback, Part
from ...placement.groups.shape import ONE_COPY, GroupShape
from ...placement.index.gpu_owners import granting_node_of_task
from ...placement.index.view import View
from ...placement.nodes.node_record import NodeRecord
from ...placement.nodes.only_for import is_asked_for
from ...placement.request.options import Options
from ...placement.request.policy import Policy
from ...placement.request.task import Task
from ...placement.rules.select import Decision
from ..callers.caller import Caller
from ..node.claims.tickets import WaitGroupSummary
from ..protocol.claim_terms import TERMS
from ..protocol.frames import Answer

# Maximum number of unresponsive nodes that a message names, so that the message fits on one line.
SILENT_SHOWN = 3


@attrs.frozen(kw_only=True, slots=False)
class ReserveRequest:
    """A request to find nodes for a task, and to claim resources on them.

    `terms` holds the lease arguments to send with the `claim` call, such as `ttl_s` and `note`. `least_mb` is the
    memory to claim if the task's demand gives no amount. `named_gpus` lists the GPUs that the caller chose, if any.
    """

    claim_id: str
    caller: Caller
    task: Task
    options: Options
    policy: Policy = Policy.agent
    terms: Mapping[str, Any]
    least_mb: int = 0
    named_gpus: tuple[int | str, ...] = ()
    shape: GroupShape = ONE_COPY
    named_node: tuple[str, str] | None = None
    """The node that the caller asked for, if any, as (name, node id).

    If another node owns the named node's GPUs, the id is that of the owner.
    """
    ignores_graphics: bool = False
    """True if the task's requirement was narrowed to exclude integrated graphics; see `real_gpus`."""
    fallbacks_avoid_graphics: Mapping[int, bool | None] = attrs.field(factory=dict[int, bool | None])
    """The value of `Task.avoids_graphics` to use with each fallback requirement, by the fallback's position."""
    too_long_for: frozenset[int] = frozenset()
    """Those values of the nodes' `max_time` setting that are shorter than this request's time limit.

    Requests with different time limits can wait together in one wait group if this set is the same for them.
    """
    ticket: str = ""
    """The id of the request's wait group (identical requests that queue together), or "" if it is not queued.

    The id lets the request claim the capacity that a node has offered to that wait group.
    """
    summaries: Mapping[str, WaitGroupSummary] = attrs.field(factory=dict[str, WaitGroupSummary])
    """By node id, an up-to-date summary of the request's wait group, which is sent to that node with the claim."""
    since: int | None = None
    """The value of the counter `Refresher.begun` when the request arrived.

    The request may share the result of any refresh (a query of nodes for their claims) that began after that.
    """

    @property
    def copies(self) -> int:
        return self.shape.copies

    @cached_property
    def kind(self) -> Hashable:
        """A key that is equal for requests that can queue together: same user, and treated alike by every node."""
        options = attrs.evolve(self.options, seed=0, time_s=None)
        what = self.task, options, self.policy, self.least_mb, self.named_gpus
        terms = self.terms.get("ttl_s"), "handover" in self.terms, tuple(sorted(self.too_long_for))
        terms = *terms, *(self.terms[term.name] for term in TERMS if term.divides_waiters and term.name in self.terms)
        return self.caller.uid, self.caller.level, what, terms, self.copies, self.shape.strategy, self.named_node

    @property
    def kind_id(self) -> str:
        return hashlib.sha256(ascii(self.kind).encode()).hexdigest()[:16]

    @property
    def limit(self) -> float:
        """The time limit plus the grace period, in seconds. After that, the node ends the claim."""
        return self.terms.get("time_s", math.inf) + self.terms.get("grace_s", 0.0)

    def with_only(self, fallback: Fallback | None) -> ReserveRequest:
        """Returns a copy of the request that has one requirement only: that of `fallback`, or else the task's own."""
        task = self.task
        if fallback is not None:
            avoids_graphics = self.fallbacks_avoid_graphics.get(fallback.position)
            task = attrs.evolve(task, requirement=fallback.requirement, avoids_graphics=avoids_graphics)
        return attrs.evolve(self, task=task, options=attrs.evolve(self.options, fallbacks=()))

    def names_other_node(self, view: View) -> bool:
        """Returns True if the node name in the request now refers to a different node.

        That happens when the node is reinstalled, or when another node takes over its GPUs. A node that has since been
        restricted with the `only_for` setting also counts as different, because the request must be rebuilt to ask for
        the `only_for` value.
        """
        if self.named_node is None or len(meant := view.meant(self.named_node[0])) != 1:
            return False
        node = granting_node_of_task(view, meant[0], self.task)
        if node.name and not is_asked_for(node, self.task.requirement, 0.0):
            return True
        return node.node_id != self.named_node[1]

    @property
    def claim_ids(self) -> list[str]:
        return [self.claim_id] if self.copies == 1 else [f"{self.claim_id}.{rank}" for rank in range(self.copies)]

    @property
    def amounts(self) -> Hashable:
        """The requested resources. A caller that retries a request with the same claim id must not change them."""
        return self.task.demand, self.least_mb, self.named_gpus, self.copies


class Refusal(NamedTuple):
    """A node that was asked, and why it granted nothing."""

    node: NodeRecord
    reason: str


class Outcome(NamedTuple):
    """The result of a request.

    `claims`: the granted claims, empty after a refusal. `parts`: the nodes that they are on. `decision`: the last
    placement decision, from which the answer to the caller is built.
    """

    claims: tuple[Answer, ...] = ()
    parts: tuple[Part, ...] = ()
    refusals: tuple[Refusal, ...] = ()
    decision: Decision | None = None
    reason: str = ""
    """Why nothing was granted, if neither `refusals` nor `decision` explains it."""
    silent: tuple[str, ...] = ()
    """The names of the nodes that did not answer."""
    gave_up: bool = False
    """True if the search ran out of tries or time, so a node that was not asked may still have free capacity."""
    is_infeasible: bool = False
    is_cancelled: bool = False
    is_outdated: bool = False
    """True if the request must be built anew before it can go on waiting.

    Either the node name in it now refers to a different node, or the decision whether it may use integrated graphics
    has changed.
    """

    @property
    def silence(self) -> str:
        """The end of a refusal message that names the nodes that did not answer, or "" if all have answered."""
        names = and_more(self.silent[:SILENT_SHOWN], len(self.silent))
        return f"; {names} did not answer" if self.silent else ""

"""The call that lists the models of the cluster's engines, and what `reserve` says of a model.

The registry loads the call through `table`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from ....capabilities.values.checks import text
from ....placement.explain.warnings import task_warnings
from ....placement.find import nodes_that_satisfy
from ....placement.index.suited import stored_in
from ....placement.index.view import View
from ....placement.models.model import model_key
from ....placement.nodes.served import offers_of
from ....placement.request.policy import Policy
from ....placement.request.task import Task
from ....placement.rules.select import Decision
from ....placement.rules.situation import Situation
from ....placement.wire.served import offer_map, server_map
from ..answer_forms import AT_ONCE_EACH, Later, Pages, in_pages
from ..arguments import Argument
from ..registry import Answer, Request, query
from ..task_arguments import REQUIREMENT, parse


@query(Argument("name", text(empty=True), default=""), REQUIREMENT)
def models(request: Request) -> Pages | Later:
    """Lists the models that the engines of living nodes have loaded or on disk, each with the URL that serves it.

    `name` selects the models whose name contains it, and `requirement` the nodes. Loaded models come first. `url` is
    null if a program on this node cannot reach the server, as with `loopback_only`. The answer comes from gossip.
    """
    view, now, wanted = request.agent.view, request.agent.now(), parse(request.arguments["requirement"])
    part = model_key(request.arguments["name"])

    def work() -> Pages:
        nodes = (node for node in nodes_that_satisfy(view, wanted, now=now) if node.state.is_living)
        found = [(node, offer) for node in nodes for offer in offers_of(node) if any(part in key for key in offer.keys)]
        found.sort(key=lambda pair: (not pair[1].model.loaded, pair[1].model.name.lower(), pair[0].name))
        return in_pages((offer_map(node, offer, view.here) for node, offer in found), {}, name="models")

    return Later(work) if len(view) > AT_ONCE_EACH else work()


def about_model(view: View, decision: Decision | None, claims: Sequence[Answer], task: Task | None = None) -> Answer:
    """Returns the fields `served` and `warnings` of `reserve`. The URL is one for programs on the claimed nodes.

    A grant from the line has no `decision`, so the `task` is read again.
    """
    if decision is not None:
        situation = decision.situation
    else:
        situation = Situation(task or Task(), policy=Policy.agent, now=0.0, stored=partial(stored_in, view.index))
    if situation.task.model is None:
        return {"served": None, "warnings": []}
    first, *others = dict.fromkeys(claim["node_id"] for claim in claims) or [view.here]
    served = server_map(view, situation.task.model, view.get(first) if claims else None, "" if others else first)
    return {"served": served, "warnings": list(task_warnings(situation))}

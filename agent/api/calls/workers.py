"""The call `workers`: the published instances of a name, in the order in which a caller should try them.

The registry loads this call through `table`.
"""

from __future__ import annotations

from ....placement.index.workers import workers_of
from ..answer_forms import Pages, in_pages
from ..node_maps import WORKER_KEY, WORKER_NAME, view_map, worker_map
from ..registry import Request, query


@query(WORKER_NAME, WORKER_KEY)
def workers(request: Request) -> Pages:
    """Lists the workers of a `name`, or all workers: first the ready ones, then draining, suspect and starting ones.

    A `key` orders the workers of each state, in the same way on every node. `supervisors` have the form of workers.
    `changes_s`: seconds until the workers of a node that did not come back are left out; otherwise null.
    """
    token, view, now = request.agent.subscriptions.token, request.agent.view, request.agent.now()
    listing, key = workers_of(view, request.arguments["name"], now), request.arguments["key"]
    ordered = listing.workers if key is None else [listing.workers[at] for at in listing.order(key)]
    head = {
        "supervisors": list(map(worker_map, listing.supervisors)),
        "changes_s": listing.seconds_left(now),
        "view": view_map(view, now, token),
    }
    return in_pages(map(worker_map, ordered), head, name="workers")

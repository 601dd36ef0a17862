"""Computes how much each user holds, on one node and in the whole cluster, so that the wait queue can be fair.

The queue first serves the user who holds the smallest share of the cluster's resources. Each node gossips what each
user holds on that node (`Usage.held`). The agent of a waiting caller adds up these amounts for the caller's user, and
sends the sum to each node in whose queue the caller waits. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from ....placement.index.view import View
from ....placement.nodes.node_record import NodeRecord
from ....placement.nodes.node_stock import resource_stock_of
from ....placement.resources.demand import CPUS, GPUS, MEMORY, MILLI_PER_UNIT, Demand, PoolAmounts, amounts_of
from ....placement.resources.usage import MAX_NAME_BYTES, MAX_USERS
from .queue_messages import UserShare
from .table import ClaimTable

# The number of characters of a node id that appear in a user key such as "1000@3fa94c21". They tell apart users who
# have the same uid on different nodes.
_NODE_ID_DIGITS = 8

HeldAmounts = Mapping[tuple[str, str], int]
"""The amounts that users have claimed, keyed by user and resource name (such as CPUs or GPUs)."""


def fair_share_user_key(node_id: str, uid: int, name: str, *, by_name: bool) -> str:
    """Returns the key that identifies a user for fair-share scheduling, such as "alice" or "1000@3fa94c21".

    The key is the user's name if `by_name` is set and the name is known. Otherwise it is the uid plus the start of the
    requesting node's id.

    `by_name` is set only in a cluster whose nodes authenticate with a secret key, because other nodes could otherwise
    forge user names.
    """
    if by_name and name:
        return name.encode()[:MAX_NAME_BYTES].decode(errors="ignore")
    return f"{uid}@{node_id[:_NODE_ID_DIGITS]}"


def amounts_held_by_users(claims: ClaimTable, *, by_name: bool) -> HeldAmounts:
    """Sums the claimed amounts by user and resource for fair-share scheduling, leaving out tentative claims.

    A gang request first claims node A tentatively, and then claims node B. If the claim on A raised the user's share,
    the request could lose its place in B's wait queue while it is half granted.
    """
    held: Counter[tuple[str, str]] = Counter()
    for (account, pool), amount in claims.amounts_by_account.items():
        if not account.is_held:
            held[fair_share_user_key(account.holder, account.uid, account.user, by_name=by_name), pool] += amount
    return held


def held_amounts_for_gossip(held: HeldAmounts) -> tuple[tuple[str, PoolAmounts], ...]:
    """Groups the claimed amounts by user, in the format in which they are gossiped.

    Only the `MAX_USERS` users who hold the most GPUs are included. Ties are broken by the number of CPUs held.
    """
    pools: dict[str, dict[str, int]] = {}
    for (user, pool), amount in held.items():
        pools.setdefault(user, {})[pool] = amount
    users = sorted(pools, key=lambda user: (-pools[user].get(GPUS, 0), -pools[user].get(CPUS, 0), user))
    return tuple((user, amounts_of(pools[user])) for user in users[:MAX_USERS])


class ClusterShare(NamedTuple):
    """How much of one resource, named by `pool`, a user holds in the cluster.

    `by_node` is the amount that the user holds on each node, and `held` is the sum of those amounts. `total` is the
    cluster's capacity for the resource.
    """

    pool: str
    by_node: Mapping[str, int]
    held: int
    total: int

    def share_held_on_other_nodes(self, node_id: str) -> UserShare:
        """Returns how much the user holds on all nodes except `node_id`.

        The result is sent to the node `node_id`. That node adds the user's local claims itself, because it knows them
        more accurately than gossip does.
        """
        return UserShare(self.pool, self.held - self.by_node.get(node_id, 0), self.total)


def dominant_resource_share(view: View, user: str, demand: Demand) -> ClusterShare:
    """Returns the user's cluster-wide share of the dominant resource of `demand`, for fair-share scheduling.

    For example, if `demand` asks for 1% of the cluster's CPUs and 5% of its memory, memory is dominant. The request is
    then ranked in wait queues by how much memory its user already holds.
    """
    requested = _requested_amounts_for_fair_share(demand)
    capacities = {name: max(1, _total_cluster_capacity(view, name)) for name in requested}
    resource = max(requested, key=lambda name: requested[name] / capacities[name])

    # The result is cached with `view`, the current snapshot of the cluster's state.
    cache_key = ClusterShare, user, resource
    share = view.derived.get(cache_key)
    if share is None:
        held_by_node = _amount_held_on_each_node(view, user, resource)
        share = ClusterShare(resource, held_by_node, sum(held_by_node.values()), capacities[resource])
        view.remember(cache_key, share)
    return share


def _requested_amounts_for_fair_share(demand: Demand) -> dict[str, int]:
    """Returns the amounts in `demand` that count for fair-share scheduling, by resource name."""
    # For a GPU job, ignore the requested CPUs and memory. Otherwise a user who honestly declares them could be ranked
    # behind a user who declares only the GPU.
    requested = {name: amount for name, amount in demand.sums if not demand.gpu_count or name not in (CPUS, MEMORY)}
    # Add the requested GPUs. A request for no resources at all counts as a request for a tiny part of a GPU.
    if demand.gpu_count or not requested:
        requested[GPUS] = demand.gpu_milli or 1
    return requested


def _amount_held_on_each_node(view: View, user: str, resource_name: str) -> dict[str, int]:
    """Returns how much of one resource the user holds, by node id, for the nodes where the user holds anything."""
    node_mask = view.index.filter_cached(
        view.index.present, ("held by", user), lambda node: bool(_amounts_held_on_node(node, user))
    )
    nodes = (node.record for node in view.index.indexed_nodes.items_in_mask(node_mask))
    return {node.node_id: _amounts_held_on_node(node, user).get(resource_name, 0) for node in nodes}


def _amounts_held_on_node(node: NodeRecord, user: str) -> dict[str, int]:
    return {} if node.usage is None else dict(dict(node.usage.held).get(user, ()))


def _total_cluster_capacity(view: View, resource_name: str) -> int:
    """Returns the whole cluster's capacity for the resource named `resource_name`.

    This function is called often, so it uses a cache that rereads only the nodes that have changed.
    """
    present_nodes = view.index.present
    nodes_by_capacity = view.index.group_cached(
        present_nodes, ("size of", resource_name), lambda node: _node_capacity(node, resource_name)
    )
    return sum(size * (nodes & present_nodes).bit_count() for size, nodes in nodes_by_capacity.items())


def _node_capacity(node: NodeRecord, resource_name: str) -> int:
    stock = resource_stock_of(node)
    if resource_name == GPUS:
        return MILLI_PER_UNIT * len(stock.gpus)
    return stock.pools[resource_name].total if resource_name in stock.pools else 0

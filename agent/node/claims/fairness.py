"""What each user holds, on one node and in the cluster. The line serves first the user who holds the smallest part.

Pure. Each node gossips its own figures (`Usage.held`), and the agent of a waiter adds them up for its tickets.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from ....placement.index.view import View
from ....placement.nodes.node_record import NodeRecord
from ....placement.nodes.stocks import stock_of
from ....placement.resources.demand import CPUS, GPUS, MEMORY, WHOLE, Amounts, Demand, amounts_of
from ....placement.resources.usage import MAX_USERS, NAME_BYTES
from .table import ClaimTable
from .tickets import UserShare

# Digits of a node id that tell the users of two nodes apart.
_ID_DIGITS = 8

Held = Mapping[tuple[str, str], int]
"""Amounts by user and pool."""


def user_key(holder: str, uid: int, name: str, *, by_name: bool) -> str:
    """Returns who a user is for the fair order. `by_name`: the cluster has a key, so that other nodes are believed."""
    return name.encode()[:NAME_BYTES].decode(errors="ignore") if by_name and name else f"{uid}@{holder[:_ID_DIGITS]}"


def held_by(claims: ClaimTable, *, by_name: bool) -> Held:
    """Adds up claims. Tentative ones are left out, or a group would lose its turn between two of its own parts."""
    held: Counter[tuple[str, str]] = Counter()
    for (account, pool), amount in claims.taken.items():
        if not account.is_held:
            held[user_key(account.holder, account.uid, account.user, by_name=by_name), pool] += amount
    return held


def as_gossiped(held: Held) -> tuple[tuple[str, Amounts], ...]:
    """Returns `Usage.held`: the users with most GPUs, and then with most CPUs."""
    pools: dict[str, dict[str, int]] = {}
    for (user, pool), amount in held.items():
        pools.setdefault(user, {})[pool] = amount
    users = sorted(pools, key=lambda user: (-pools[user].get(GPUS, 0), -pools[user].get(CPUS, 0), user))
    return tuple((user, amounts_of(pools[user])) for user in users[:MAX_USERS])


class ClusterShare(NamedTuple):
    """A user's part of the cluster: the amounts of one `pool` by node id, their sum `held`, and the pool's `total`."""

    pool: str
    by_node: Mapping[str, int]
    held: int
    total: int

    def seen_from(self, node_id: str) -> UserShare:
        """Leaves out the node's own part, which it knows better."""
        return UserShare(self.pool, self.held - self.by_node.get(node_id, 0), self.total)


def share_in(view: View, user: str, demand: Demand) -> ClusterShare:
    """Returns the user's share of the pool of which the demand asks for the largest part.

    CPUs and memory do not count beside GPUs. Otherwise a user would get fewer GPUs for stating what a job needs.
    """
    asked = {pool: amount for pool, amount in demand.sums if not demand.gpu_count or pool not in (CPUS, MEMORY)}
    asked |= {GPUS: demand.gpu_milli or 1} if demand.gpu_count or not asked else {}
    totals = {pool: max(1, _total(view, pool)) for pool in asked}
    pool = max(asked, key=lambda pool: asked[pool] / totals[pool])
    if (share := view.derived.get((ClusterShare, user, pool))) is None:
        holders = view.index.where(view.index.present, ("held by", user), lambda node: bool(_held_on(node, user)))
        nodes = (node.record for node in view.index.indexed_nodes.chosen(holders))
        by_node = {node.node_id: _held_on(node, user).get(pool, 0) for node in nodes}
        share = ClusterShare(pool, by_node, sum(by_node.values()), totals[pool])
        view.remember((ClusterShare, user, pool), share)
    return share


def _held_on(node: NodeRecord, user: str) -> dict[str, int]:
    return {} if node.usage is None else dict(dict(node.usage.held).get(user, ()))


def _total(view: View, pool: str) -> int:
    """Each step of a wait group asks this, so the index reads only the nodes that have changed."""
    living = view.index.present
    by_size = view.index.grouped(living, ("size of", pool), lambda node: _size(node, pool))
    return sum(size * (nodes & living).bit_count() for size, nodes in by_size.items())


def _size(node: NodeRecord, pool: str) -> int:
    stock = stock_of(node)
    return WHOLE * len(stock.gpus) if pool == GPUS else stock.pools[pool].total if pool in stock.pools else 0

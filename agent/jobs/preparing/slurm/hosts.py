"""Finds the nodes that a Slurm script means by its host names, which are usually short. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping


class HostIndex:
    """The nodes of a cluster by their names and host names, both full and short, in any case."""

    def __init__(self, hostname_by_node: Mapping[str, str]) -> None:
        self._nodes = hostname_by_node.keys()
        self._by_full_name: defaultdict[str, set[str]] = defaultdict(set)
        self._by_short_name: defaultdict[str, set[str]] = defaultdict(set)
        # The nodes that are known only by short names. Such a node may be in any domain.
        self._without_domain: defaultdict[str, set[str]] = defaultdict(set)
        for node, hostname in hostname_by_node.items():
            names = {node.lower(), hostname.lower()} - {""}
            for name in names:
                self._by_full_name[name].add(node)
                self._by_short_name[name.partition(".")[0]].add(node)
                if not any(other.startswith(f"{name}.") for other in names):
                    self._without_domain[name].add(node)

    def all_nodes_called(self, host: str) -> list[str]:
        """Returns every node that `host` may mean. Two full names in different domains do not match."""
        short, dot, _ = host.lower().partition(".")
        if not dot:
            return sorted(self._by_short_name.get(short, ()))
        return sorted({*self._by_full_name.get(host.lower(), ()), *self._without_domain.get(short, ())})

    def best_nodes_called(self, host: str) -> list[str]:
        """Returns the node of exactly this name if there is one, and otherwise every node that `host` may mean."""
        return [host] if host in self._nodes else self.all_nodes_called(host)

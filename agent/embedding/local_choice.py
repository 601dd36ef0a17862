"""Judges the agent that answers on this machine's socket, for `open_local_agent`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import attrs

from ..client.client import Client
from ..client.protocol import field
from ..config.addresses import parse_seed_address
from ..config.config import Config
from ..config.seed_sources import format_seed
from ..daemon.log_setup import configure_embedded_logging
from ..errors import BadConfiguration, Unreachable
from ..log import Log
from ..node.keys.configured_keys import load_configured_ring

log: Log = Log("shoal.agent")

# Limit in seconds for the machine's agent to answer, so that a hung agent does not block the host program.
_ANSWER_SECONDS = 2.0


class LocalAgent(NamedTuple):
    """The agent that answers. `difference`: why it is not in the configured cluster; "" if it may be."""

    node_id: str
    status: Mapping[str, Any]
    difference: str

    def is_in_cluster(self, config: Config) -> bool:
        """Returns True if an own agent with these settings would be in the cluster of this one."""
        gossip, status = config.gossip, self.status
        is_alike = gossip.cluster == status["cluster"] and bool(gossip.key_file) == bool(status["encryption"])
        return is_alike and not self.difference

    def replacement(self, config: Config) -> Config | None:
        """Returns the settings of an own agent, if this one ends with another program.

        Returns None also if the own agent would be alone, because the settings do not lead into a cluster.
        """
        gossip, status = config.gossip, self.status
        if status.get("program_pid") in (None, os.getpid()):
            return None
        if not gossip.seeds:
            if not (status["addr"] and self.is_in_cluster(config) and "gossip.bind" in config.origins):
                return None
            gossip = attrs.evolve(gossip, seeds=(parse_seed_address(status["addr"]),))
        return attrs.evolve(config, gossip=gossip, api=attrs.evolve(config.api, socket="", http_socket=""))


def local_agent(client: Client, config: Config) -> LocalAgent | None:
    """Asks the agent on the client's socket, and blocks meanwhile. Returns None if none answers."""
    try:
        status = client.call("status", timeout=_ANSWER_SECONDS)
        return LocalAgent(field(status, "node_id", str), status, _difference(client, status, config))
    except Unreachable:
        return None


def warn_of_other_cluster(found: LocalAgent, config: Config) -> None:
    if found.difference:
        configure_embedded_logging(config.log.level, config.log.format)
        hint = "set this machine's agent up with shoal init, or use open_agent"
        log.warning("agent.other_cluster", agent=found.status["name"], why=found.difference, hint=hint)


def _difference(client: Client, status: Mapping[str, Any], config: Config) -> str:
    """Compares only what the program has set."""
    gossip = config.gossip
    if "gossip.cluster" in config.origins and status["cluster"] != gossip.cluster:
        return f"its cluster is called {status['cluster']}, not {gossip.cluster}"
    if gossip.key_file and not status["encryption"]:
        return "it has no key"
    seeds, has_key = set(map(format_seed, gossip.seeds)), _has_key(status, gossip.key_file)
    if has_key:
        return ""
    # The program's key may be from before a rotation.
    nodes = client.call("members", {"labels": False}, _ANSWER_SECONDS)["nodes"] if seeds else ()
    if any(node["addr"] in seeds for node in nodes):
        return ""
    if has_key is False:
        return "it has another key"
    return "it knows none of the seeds" if seeds and seeds.isdisjoint(status.get("seeds", ())) else ""


def _has_key(status: Mapping[str, Any], key_file: str) -> bool | None:
    """Returns None without a key file that can be read. A client of the service needs none."""
    try:
        ring = load_configured_ring(key_file, None, os.environ)
    except BadConfiguration:
        return None
    return None if ring is None else str(status["encryption"]).removeprefix("key ") in ring.ids

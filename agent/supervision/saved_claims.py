"""Stores the claims that a `--stop-first` supervisor tracks, so that its successor on this node knows them.

An agent that has restarted knows nothing of the workers of a node whose agent is away, although they may still run.

The file has a list of [CLAIM_ID, NODE_ID, NODE_NAME, AGENT_ADDRESS, SURVIVAL_SECONDS], and is removed if that is empty.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from ...capabilities.support.atomic_files import write_atomically
from ..jobs.system import state_dirs
from .core.values import WorkerClaim


class SavedClaim(NamedTuple):
    """A tracked claim, with what is needed to wait for its worker without asking an agent."""

    claim: WorkerClaim
    agent_address: str
    survival_s: float
    """The seconds for which the worker can keep running after its node's agent has gone."""


class SavedClaimsFile:
    """The file of one service's supervisor. Nodes may share a home directory, so each has its own."""

    def __init__(self, cluster: str, node: str, service: str) -> None:
        folders = (quote(name, safe="") for name in (cluster, node))
        directory = Path(state_dirs.user_state_directory(), "stop-first", "@".join(folders))
        self.path: Path = directory / f"{quote(service, safe='')}.json"

    def load(self) -> list[SavedClaim]:
        """Returns the stored claims. Raises OSError, or ValueError if the file is damaged."""
        try:
            return [_parse_row(row) for row in json.loads(self.path.read_bytes())]
        except FileNotFoundError:
            return []
        except TypeError as error:
            raise ValueError(error) from None

    def save(self, claims: Sequence[SavedClaim]) -> None:
        """Replaces the stored claims, and flushes them to disk. Raises OSError or StateUnusable."""
        if not claims:
            self.path.unlink(missing_ok=True)
            return
        rows = [[*saved.claim, saved.agent_address, saved.survival_s] for saved in claims]
        state_dirs.make_private_directory(str(self.path.parent))
        write_atomically(self.path, json.dumps(rows).encode(), 0o600)


def _parse_row(row: list[Any]) -> SavedClaim:
    match row:
        case [str(claim_id), str(node_id), str(node), str(address), int(seconds) | float(seconds), *_]:
            return SavedClaim(WorkerClaim(claim_id, node_id, node), address, seconds)
        case _:
            raise ValueError("an entry is no claim")

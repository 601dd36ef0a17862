"""Finds the stores of jobs in this user's home, and says whose each one is. This module does not import sqlite3.

A store's directory is named after the node that runs its queue, which is its host: `NODE_ID` for the node's own queue,
and `NODE_ID+QUEUE_ID` for one that it has taken over. The file `origin` names the node on which the jobs were
submitted. That node's name stays in their ids.
"""

from __future__ import annotations

import contextlib
import os

from ....errors import BadFrame
from ....protocol.frames import decode, pack_fields
from ...detached.state_dirs import names_in
from ...model.plain import Plain
from ..files import STORE, TAKEN_OVER, machine_of

_ORIGIN = "origin"


class StoreOrigin(Plain):
    """The node on which the jobs of a store were submitted, and its cluster; "" if that is not known."""

    node_id: str
    name: str
    cluster: str = ""


class HomeStore(Plain):
    """A store in the home. `shares_ids`: its queue takes its ids from `JobNumbers`, which release 0.3 does not."""

    directory: str
    origin: StoreOrigin
    shares_ids: bool

    @property
    def key(self) -> str:
        return os.path.basename(self.directory)

    @property
    def host_id(self) -> str:
        return self.key.partition(TAKEN_OVER)[0]

    @property
    def is_taken_over(self) -> bool:
        return TAKEN_OVER in self.key


def home_stores(jobs_directory: str) -> list[HomeStore]:
    directories = (os.path.join(jobs_directory, name) for name in names_in(jobs_directory))
    return [home_store(each) for each in directories if os.path.exists(os.path.join(each, STORE))]


def home_store(directory: str) -> HomeStore:
    try:
        with open(os.path.join(directory, _ORIGIN), "rb") as file:
            return HomeStore(directory=directory, origin=StoreOrigin.of(decode(file.read())), shares_ids=True)
    except (OSError, BadFrame):  # guess the node's name, which is the host name by default
        node_id = os.path.basename(directory).partition(TAKEN_OVER)[0]
        name = os.fsdecode(machine_of(directory)).partition(" ")[0].partition(".")[0]
        return HomeStore(
            directory=directory, origin=StoreOrigin(node_id=node_id, name=name or node_id), shares_ids=False
        )


def write_origin(directory: str, origin: StoreOrigin) -> None:
    """The caller must hold the queue's lock. Raises OSError."""
    path = os.path.join(directory, _ORIGIN)
    try:
        with open(f"{path}.new", "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(pack_fields(origin.to_map()))
            file.flush()
            os.fsync(file.fileno())
        os.rename(f"{path}.new", path)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(f"{path}.new")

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
from ...detached.state_dirs import list_directory
from ...model.plain import PlainValue
from ..files import STORE_FILE, TAKEOVER_SEPARATOR, read_machine_marker

_ORIGIN = "origin"


class StoreOrigin(PlainValue):
    """The node on which the jobs of a store were submitted, and its cluster; "" if that is not known."""

    node_id: str
    name: str
    cluster: str = ""


class StoreLocation(PlainValue):
    """A store in the home. `shares_ids`: its queue takes its ids from `JobIdAllocator`, which release 0.3 does not."""

    directory: str
    origin: StoreOrigin
    shares_ids: bool

    @property
    def key(self) -> str:
        return os.path.basename(self.directory)

    @property
    def host_id(self) -> str:
        return self.key.partition(TAKEOVER_SEPARATOR)[0]

    @property
    def is_taken_over(self) -> bool:
        return TAKEOVER_SEPARATOR in self.key


def find_home_stores(jobs_directory: str) -> list[StoreLocation]:
    directories = (os.path.join(jobs_directory, name) for name in list_directory(jobs_directory))
    return [read_store_location(each) for each in directories if os.path.exists(os.path.join(each, STORE_FILE))]


def read_store_location(directory: str) -> StoreLocation:
    try:
        with open(os.path.join(directory, _ORIGIN), "rb") as file:
            return StoreLocation(directory=directory, origin=StoreOrigin.from_map(decode(file.read())), shares_ids=True)
    except (OSError, BadFrame):  # guess the node's name, which is the host name by default
        node_id = os.path.basename(directory).partition(TAKEOVER_SEPARATOR)[0]
        name = os.fsdecode(read_machine_marker(directory)).partition(" ")[0].partition(".")[0]
        return StoreLocation(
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

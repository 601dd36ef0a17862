"""Moves a job queue to this node when the node that ran it is gone for good.

The store's directory is renamed while its lock is held. That settles a race between two nodes, and makes the old queue
exit if it wakes up. Stores are never merged: the queue keeps its id, by which runners find its attempts.

A file server may keep a dead node's lock for minutes, and with NFS version 3 until that node boots again.
"""

from __future__ import annotations

import contextlib
import os

from ....errors import Refused, StateInUse, StateUnusable, TryAgain
from ...claiming.agent_client import JobClient
from ...system import state_dirs
from ..files import TAKEOVER_SEPARATOR, is_queue_listening, remove_machine_marker
from ..process.lock import QueueLock
from .home_queue import SharedHomeQueue, explain_host_absence, find_node_row, is_alive_or_suspect
from .home_stores import write_origin_node_file
from .job_ids import JobIdAllocator


def take_over_queue(agent: JobClient, own_id: str, queue: SharedHomeQueue) -> None:
    """Makes this node responsible for the job queue of a node that is gone, by renaming the queue's directory.

    The next request then starts the queue on this node. Raises ShoalError.
    """
    store = queue.store
    name = queue.name
    # Refuse while the queue's node is up or may come back.
    host = find_node_row(agent, store.host_id)
    if host and is_alive_or_suspect(host):
        raise Refused(f"the jobs of {name} need no takeover: {host['name']} is up, and runs them")
    why, is_allowed = explain_host_absence(agent, store, name, host)
    if not is_allowed:
        forget = f"shoal forget {host['name'] if host else name}"
        raise Refused(f"{why}, and may come back", hint=f"if it is gone for good, an administrator runs: {forget}")
    # Rename the directory under the queue's lock, so that only one node can take the queue over.
    target = state_dirs.node_directory(f"{own_id}{TAKEOVER_SEPARATOR}{queue.snapshot.store.queue_id}")
    try:
        with contextlib.closing(QueueLock(store.directory)) as lock:
            lock.acquire()
            JobIdAllocator(store.directory).try_reserve_id(queue.snapshot.store.highest_job_id())
            write_origin_node_file(store.directory, store.origin.replace(name=name))
            os.rename(store.directory, target)
            remove_machine_marker(target)
            _move_log_folders_back(target, store.directory)
            state_dirs.sync_directory(os.path.dirname(target))
    except StateInUse:
        if is_queue_listening(store.directory):
            raise Refused(f"the jobs of {name} need no takeover: their queue still runs on this machine") from None
        raise TryAgain(
            f"the store of {name} is locked: its queue still runs, or the file server has not given that node up yet",
            hint="make sure that the node is off, and try again in two minutes",
        ) from None
    except OSError as error:
        raise StateUnusable(store.directory, f"{error.strerror}", error.errno) from None


def _move_log_folders_back(moved: str, original: str) -> None:
    """Moves the folders that hold task logs back to the original directory, because stores record the logs' paths."""
    for name in state_dirs.list_directory(moved):
        if os.path.isdir(folder := os.path.join(moved, name)):
            with contextlib.suppress(OSError):
                os.makedirs(original, 0o700, exist_ok=True)
                os.rename(folder, os.path.join(original, name))

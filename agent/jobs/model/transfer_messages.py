"""The messages that carry the files of `--send` and `--fetch`. `sending` shows their order.

They share a connection with a job's other messages. `channel` names the transfer to which a message belongs, and `key`
the job's folder on the node.
"""

from __future__ import annotations

from collections.abc import Sequence

from .plain import JobMessage


class TransferMessage(JobMessage):
    """The base class, by which a connection's reader knows them all."""

    channel: str = ""


class FillFolder(TransferMessage, kind="fill-folder"):
    """Asks a node to put snapshots into a job's folder. Each layer is the digests of a manifest; later layers win.

    `own_layer` comes last. No other attempt needs its blocks, so the node does not store them.
    """

    key: str
    layers: Sequence[Sequence[bytes]]
    own_layer: Sequence[bytes] = ()


class FetchResults(TransferMessage, kind="fetch-results"):
    """Asks a node for the new and changed files under `paths`.

    With `wants_all_kinds`, it also lists links, new folders and deletions.
    """

    key: str
    paths: Sequence[bytes]
    wants_all_kinds: bool = False


class ClearFolder(TransferMessage, kind="clear-folder"):
    """Asks a node to delete all of a job's folder, except output that is not saved elsewhere."""

    key: str


class BlocksWanted(TransferMessage, kind="blocks-wanted"):
    """Asks home for the blocks that the node lacks, in this order."""

    digests: Sequence[bytes]


class FileBlock(TransferMessage, kind="block"):
    """A part of the files' contents, with its SHA-256."""

    data: bytes
    digest: bytes


class BlockTaken(TransferMessage, kind="block-taken"):
    """Lets the sender send one more block."""


class ResultsSaved(TransferMessage, kind="results-saved"):
    """Tells the node which results are on the user's disk. `flags` has a byte for each file, which is 1 if it is."""

    flags: bytes
    link_flags: bytes = b""


class StepDone(TransferMessage, kind="step-done"):
    """Ends a transfer, or a run of blocks whose number the receiver does not know."""


class TransferFailed(TransferMessage, kind="transfer-failed"):
    """Ends a transfer with an error. Without a `channel`, the node has lost all its transfers."""

    problem: str

"""Implements `shoal files`, which shows the disk space that `--send` takes on this machine."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from ....errors import ShoalError, TryAgain
from ... import output
from ...command import command
from ...output import Column
from ...parser import flag

_COLUMNS: Sequence[Column] = (
    ("KIND", lambda row: row["kind"]),
    ("SIZE", lambda row: output.format_mebibytes(-(-row["bytes"] >> 20))),
    ("PATH", lambda row: row["path"]),
    ("RAN-AS", lambda row: row["ran_as"] or "-"),
)


@command(flag("--clean", "first delete the sent contents that no listed job needs; output is never deleted"))
def files(options: argparse.Namespace) -> None:
    """Lists the user's store of sent contents, and the folders of jobs. It needs no agent."""
    from ....jobs.sending.block_store import BlockStore
    from ....jobs.sending.disk_use import list_disk_use

    freed = 0
    if options.clean:
        try:
            freed = BlockStore().remove_unpinned()
        except BlockingIOError:
            raise TryAgain("files are being sent, so nothing is cleaned", hint="try again in a moment") from None
        except OSError as error:
            raise ShoalError(f"cannot clean the store: {error.filename}: {error.strerror}") from None
    rows = [each._asdict() for each in list_disk_use()]
    output.write_rows({"files": rows, "freed_bytes": freed}, rows, options.output, _COLUMNS)
    if options.clean and options.output != "json":
        output.write_lines(f"freed {output.format_mebibytes(freed >> 20)}")

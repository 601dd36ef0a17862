"""Sends structured log entries to the systemd journal, so that `journalctl FIELD=value` can filter them.

An entry is one datagram with `KEY=value` lines. A value with a line break is written as `KEY`, its length in eight
bytes (little-endian), and its bytes (systemd.io, "Native Journal Protocol"). The systemd-python library is not used,
because it needs C headers and a compiler. Lines on stderr also reach the journal, but without fields.

Only `log_setup.py` uses this module.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import struct
from collections.abc import Mapping
from typing import TextIO

SOCKET = "/run/systemd/journal/socket"

# These three limits keep a journal entry below the usual socket send buffer of 208 KiB. A larger entry could not be
# sent at all.
_MAX_VALUE_BYTES = 4096
_MAX_FIELDS = 32
_MAX_FIELD_NAME_LENGTH = 64

_PRIORITIES = {"critical": 2, "error": 3, "exception": 3, "warning": 4, "info": 6, "debug": 7}
_INVALID_NAME_CHARACTER = re.compile(r"[^A-Z0-9_]")


def is_journal_stream(stream: TextIO, journal_stream_variable: str) -> bool:
    """Returns True if the stream is connected to the systemd journal.

    `journal_stream_variable` is the value of $JOURNAL_STREAM: the device and inode of the journal's stream. It is not
    enough that the variable is set, because programs that a service starts inherit it even if their streams are
    redirected (systemd.exec(5)).
    """
    device, _, inode = journal_stream_variable.partition(":")
    if not device.isdecimal() or not inode.isdecimal():
        return False
    # `fileno` raises an error if the stream is closed or has no file descriptor.
    with contextlib.suppress(OSError, ValueError):
        status = os.fstat(stream.fileno())
        return (status.st_dev, status.st_ino) == (int(device), int(inode))
    return False


class JournalClient:
    """Client of the journal's datagram socket. It keeps no connection, so it survives a restart of journald."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        # Never wait for a slow journal, because that would block the event loop.
        self._socket.setblocking(False)

    def send(self, message: str, level: str, fields: Mapping[str, object]) -> bool:
        """Sends one entry. Returns False when the journal does not accept it. Field names get the prefix SHOAL_."""
        entry: dict[str, object] = {
            "MESSAGE": message,
            "PRIORITY": syslog_priority(level),
            "SYSLOG_IDENTIFIER": "shoal",
        }
        for name, value in list(fields.items())[:_MAX_FIELDS]:
            entry[_journal_field_name(name)] = value
        try:
            self._socket.sendto(
                b"".join(_encode_journal_field(name, value) for name, value in entry.items()), self._path
            )
        except OSError:
            return False
        return True


def syslog_priority(level: str) -> int:
    """Returns the numeric syslog priority of a log level. An unknown level counts as "info"."""
    return _PRIORITIES.get(level, _PRIORITIES["info"])


def _journal_field_name(name: str) -> str:
    return ("SHOAL_" + _INVALID_NAME_CHARACTER.sub("_", name.upper()))[:_MAX_FIELD_NAME_LENGTH]


def _encode_journal_field(name: str, value: object) -> bytes:
    data = str(value).encode("utf-8", "backslashreplace")[:_MAX_VALUE_BYTES]
    if b"\n" in data:
        return name.encode() + b"\n" + struct.pack("<Q", len(data)) + data + b"\n"
    return name.encode() + b"=" + data + b"\n"

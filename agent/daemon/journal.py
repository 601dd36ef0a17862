"""Sends log entries to the systemd journal with fields, for `journalctl FIELD=value`. Only `log_setup` uses it.

An entry is one datagram with `KEY=value` lines. A value with a line break is written as `KEY`, its length in eight
bytes (little-endian), and its bytes (systemd.io, "Native Journal Protocol"). The systemd-python library is not used,
because it needs C headers and a compiler. Lines on stderr also reach the journal, but without fields.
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

# Limits of a value, of the number of fields and of a field name. Together they keep an entry below the usual send
# buffer of 208 KiB; a larger entry is not sent at all.
_VALUE_BYTES = 4096
_FIELDS = 32
_NAME_CHARACTERS = 64

_PRIORITIES = {"critical": 2, "error": 3, "exception": 3, "warning": 4, "info": 6, "debug": 7}
_NO_NAME = re.compile(r"[^A-Z0-9_]")


def is_journal_stream(stream: TextIO, journal_stream_variable: str) -> bool:
    """Returns True if a stream leads to the journal. `journal_stream_variable`: $JOURNAL_STREAM, device and inode.

    The variable alone is not enough: programs started by a service inherit it with any stream (systemd.exec(5)).
    """
    device, _, inode = journal_stream_variable.partition(":")
    if not device.isdecimal() or not inode.isdecimal():
        return False
    with contextlib.suppress(OSError, ValueError):  # the stream is closed or has no file
        status = os.fstat(stream.fileno())
        return (status.st_dev, status.st_ino) == (int(device), int(inode))
    return False


class JournalClient:
    """Client of the journal's datagram socket. It keeps no connection, so it survives a restart of journald."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        # A slow journal must not block the event loop.
        self._socket.setblocking(False)

    def send(self, message: str, level: str, fields: Mapping[str, object]) -> bool:
        """Sends one entry. Returns False when the journal does not accept it. Field names get the prefix SHOAL_."""
        entry: dict[str, object] = {
            "MESSAGE": message,
            "PRIORITY": syslog_priority(level),
            "SYSLOG_IDENTIFIER": "shoal",
        }
        for name, value in list(fields.items())[:_FIELDS]:
            entry[_journal_field_name(name)] = value
        try:
            self._socket.sendto(b"".join(_encode_field(name, value) for name, value in entry.items()), self._path)
        except OSError:
            return False
        return True


def syslog_priority(level: str) -> int:
    """Returns the syslog priority of a level."""
    return _PRIORITIES.get(level, _PRIORITIES["info"])


def _journal_field_name(name: str) -> str:
    return ("SHOAL_" + _NO_NAME.sub("_", name.upper()))[:_NAME_CHARACTERS]


def _encode_field(name: str, value: object) -> bytes:
    data = str(value).encode("utf-8", "backslashreplace")[:_VALUE_BYTES]
    if b"\n" in data:
        return name.encode() + b"\n" + struct.pack("<Q", len(data)) + data + b"\n"
    return name.encode() + b"=" + data + b"\n"

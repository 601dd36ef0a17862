"""The note in a tie's file, by which a job queue tells a supervisor which claim a start's job has.

The queue writes the note before it asks for the claim, and so before any worker can be listed with that claim. The note
is one line: the claim's id, a space, and the name that the job publishes, if any. Each new request overwrites the line.
The file stays empty for an array or a group, which have several claims, and with a queue before release 0.14.

This code is not in `tie`, because a program may have loaded an older `tie` before an upgrade in place.
"""

from __future__ import annotations

import contextlib
import os
from _thread import allocate_lock

from .tie import Tie

# Limit of the bytes that are read. A claim id and a worker's name together are much shorter.
_NOTE_BYTES = 1024


def write_note(path: bytes, claim_id: str, publishes: str) -> None:
    """Notes the claim that the job asks for next. Without a note the supervisor guesses, so errors are ignored."""
    try:
        with open(path, "r+b") as file:  # neither creates the file of a cut tie, nor shows an empty file meanwhile
            file.write(f"{claim_id} {publishes}\n".encode())
    except OSError:
        with contextlib.suppress(OSError):
            os.truncate(path, 0)  # an earlier note is wrong now


class NotedTie(Tie):
    """A tie that reads the notes in its files. Any thread may call its methods."""

    def __init__(self) -> None:
        super().__init__()
        self._notes_lock = allocate_lock()
        self._readers: list[int] = []
        """A descriptor of each file. It stays open until the cut, because closing it drops the file's POSIX lock."""
        self._final_notes: dict[str, str] = {}
        """The notes at the time of the cut. A job that has its claim by then runs on."""

    def lock_file(self, directory: str) -> bytes:
        path = super().lock_file(directory)
        with self._notes_lock, contextlib.suppress(OSError):  # the file is gone if the tie is cut already
            self._readers.append(os.open(path, os.O_RDONLY))
        return path

    def cut(self) -> None:
        super().cut()  # from here on the queue accepts no grant, so the notes are final
        with self._notes_lock:
            while self._readers:
                reader = self._readers.pop()
                self._final_notes |= _read_note(reader)
                with contextlib.suppress(OSError):
                    os.close(reader)

    def job_claims(self) -> dict[str, str]:
        """Returns the ids of the claims that the start's jobs have or wait for, each with its published name."""
        with self._notes_lock:
            notes = dict(self._final_notes)
            for reader in self._readers:
                notes |= _read_note(reader)
            return notes


def _read_note(reader: int) -> dict[str, str]:
    try:
        text = os.pread(reader, _NOTE_BYTES, 0).decode(errors="replace")
    except OSError:
        return {}
    line, newline, _ = text.partition("\n")
    if not newline:
        return {}
    claim_id, _, publishes = line.partition(" ")
    return {claim_id: publishes}

"""Marks a stored job with the release that it needs, so that an older queue leaves it alone.

Any client starts a queue of its own release when none runs, and that ignores the fields that it does not know. Raising
the store's format would keep it from the other jobs too. But no release starts a job that has a row in `needs`. So the
mark is such a row, with the release as text in `must_succeed`:

- A job for 0.4 needs itself. A queue of 0.3 waits for that, and one of 0.4 finds it met.
- A later job needs the text `queue 0.5.0`. Both then say "waiting for job queue 0.5.0". Triggers keep them from
  pruning that row, and from storing the definition again without its new fields.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ....capabilities.record.release_features import FEATURES

if TYPE_CHECKING:
    from .database import Database

_KNOWN = ", ".join(sorted({f"'{release}'" for release, _ in FEATURES.values()}))
IS_BINDING_SQL: str = f"must_succeed NOT IN ({_KNOWN})"
"""The condition for the rows of `needs` that this release heeds: real needs, and the marks of later releases."""

_TRIGGERS = (
    """CREATE TRIGGER IF NOT EXISTS mark_stays BEFORE DELETE ON needs
    WHEN typeof(old.needed) = 'text' AND old.job IN (SELECT id FROM jobs) BEGIN SELECT RAISE(IGNORE); END""",
    """CREATE TRIGGER IF NOT EXISTS definition_stays BEFORE UPDATE ON definitions
    WHEN EXISTS (SELECT 1 FROM needs WHERE job = old.job AND typeof(needed) = 'text')
    BEGIN SELECT RAISE(IGNORE); END""",
)


def mark_required_release(database: Database, job: int, release: str) -> None:
    """Call it inside the transaction that adds the job."""
    for trigger in _TRIGGERS:
        database.execute(trigger)
    needed = job if release == "0.4.0" else f"queue {release}"
    database.execute("INSERT INTO needs VALUES (?, ?, NULL, ?)", (job, needed, release))


def required_later_release(database: Database, job: int) -> str:
    """Returns the release that a job needs, if this one is too old for it; otherwise ""."""
    query = f"SELECT must_succeed FROM needs WHERE job = ? AND typeof(needed) = 'text' AND {IS_BINDING_SQL}"  # noqa: S608
    return next((row[0] for row in database.execute(query, (job,))), "")

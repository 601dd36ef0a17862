"""Refuses a typed requirement whose comma binds more tightly than people expect. See `client.precedence`."""

from __future__ import annotations

from ..client.precedence import both_readings
from ..errors import BadRequirement

FROM_PROGRAM_FLAG = "--from-program"
"""The first argument of a command that Python's `install` runs. Nobody has typed its requirements."""


def refuse_comma_beside_alternative(*requirements: str | None) -> None:
    """Raises BadRequirement, with both readings, if a comma and a `|` or `or` stand outside all parentheses."""
    for typed in requirements:
        if typed and (readings := both_readings(typed)):
            problem = "a comma beside an alternative can be read in two ways"
            raise BadRequirement(problem, hint="write {}, or {}".format(*readings), path="requirement")

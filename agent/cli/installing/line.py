"""The installed lines of one unit, and the JSON in which they are stored. No I/O.

Later releases must read this file, and this one theirs after a downgrade. So a new field gets a default, and `FORMAT`
rises only if an earlier reader would run the line wrongly.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from ...errors import BadConfiguration, BadFrame
from ...jobs.values import Plain

FORMAT = 1


class LineRevision(Plain):
    """The revision of a supervisor's line, which is stored so that a reboot cannot bring an old command back."""

    number: int
    digest: str
    count: int
    restart: int = 0
    needs_proof: bool = False


class InstalledLine(Plain):
    """The `words` after `shoal`, with their surroundings. `token` tells one `--install` from the next.

    `groups`: those of the login that installed it.
    """

    token: str
    words: Sequence[str]
    directory: str
    variables: Mapping[str, str]
    umask: int | None = None
    limits: Mapping[str, int] | None = None
    groups: Sequence[int] = ()
    revision: LineRevision | None = None
    is_trial: bool = True


class LineStack(Plain):
    """The last of the `lines` runs. Those before it wait for its trial. `given_up`: the highest such revision."""

    lines: Sequence[InstalledLine] = ()
    given_up: int = 0

    @property
    def current(self) -> InstalledLine | None:
        return self.lines[-1] if self.lines else None

    def pushed(self, line: InstalledLine) -> LineStack:
        """The same line again continues a trial. If both stayed, a failed one would fall back to itself."""
        earlier = [
            each
            for each in self.lines
            if not (each.is_trial and (each.revision or each.words) == (line.revision or line.words))
        ]
        return self.but(lines=[*earlier, line])

    def proven(self) -> LineStack:
        line = self.lines[-1]
        revision = line.revision and line.revision.but(needs_proof=False)
        return self.but(lines=[line.but(is_trial=False, revision=revision)])

    def popped(self) -> LineStack:
        *earlier, failed = self.lines
        return LineStack(lines=earlier, given_up=max(self.given_up, failed.revision.number if failed.revision else 0))

    def to_json(self) -> str:
        lines = [line.to_map() for line in self.lines]
        return json.dumps({"format": FORMAT, "lines": lines, "given_up": self.given_up}, indent=1) + "\n"

    @classmethod
    def of_json(cls, data: bytes, path: str) -> LineStack:
        """Raises BadConfiguration."""
        hint = "remove it with --uninstall, and install the line again"
        try:
            stored = json.loads(data)
            if type(stored["format"]) is not int:
                raise BadConfiguration(f"{path} is damaged: its format is no whole number", hint=hint)
            if stored["format"] > FORMAT:
                raise BadConfiguration(f"{path} is from a later release of shoal", hint=f"upgrade, or {hint}")
            return cls(lines=[InstalledLine.of(each) for each in stored["lines"]], given_up=stored["given_up"])
        except (ValueError, KeyError, TypeError, BadFrame) as error:
            raise BadConfiguration(f"{path} is damaged: {error}", hint=hint) from None

"""Lists and reads the repository's Markdown pages, parses their fenced code blocks, and formats Markdown tables."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

TREE = Path(__file__).parents[2]
_PATTERNS = ("README.md", "[a-z]*/README.md", "tests/bench/README.md", "docs/**/*.md")
PAGES = sorted(path.relative_to(TREE).as_posix() for pattern in _PATTERNS for path in TREE.glob(pattern))
_FENCED = re.compile(
    r"^(?P<remarks>(?:<!-- [^\n]* -->\n)*)```(?P<language>\w*)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL
)
_REMARK = re.compile(r"<!-- (tested in|[a-z ]+):? (.*?) ?-->")


def read(page: str) -> str:
    return (TREE / page).read_text(encoding="utf-8")


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table with the column titles `head`. Any `|` in a cell is escaped."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


@dataclass(frozen=True)
class Block:
    """A fenced code block in a Markdown page.

    `span` holds the start and end offsets of `text` within the page. `remarks` holds the HTML comments directly above
    the block: `<!-- varies: PATTERN -->` becomes `{"varies": "PATTERN"}`.
    """

    language: str
    text: str
    span: tuple[int, int]
    remarks: dict[str, str]

    @property
    def commands(self) -> list[str]:
        """The shell commands in this code block, without trailing comments.

        In a `console` block, these are the lines that begin with the prompt `$ `. In other blocks, every line is a
        command.
        """
        prompt = "$ " if self.language == "console" else ""
        lines = (line.removeprefix(prompt) for line in self.text.splitlines() if line.startswith(prompt))
        return [re.sub(r" +# .*", "", line) for line in lines]

    @property
    def outputs(self) -> list[list[str]]:
        """For each command in a `console` code block, the lines of output that are shown after it."""
        return [shown.splitlines() for shown in re.split(r"^\$ .*\n", self.text, flags=re.MULTILINE)[1:]]


def blocks(text: str) -> list[Block]:
    """Returns the fenced code blocks in a Markdown text."""
    return [
        Block(match["language"], match["text"], match.span("text"), dict(_REMARK.findall(match["remarks"])))
        for match in _FENCED.finditer(text)
    ]


def left_to(test: str, page: str) -> list[Block]:
    """Returns the code blocks of a Markdown page that are marked `<!-- tested in PATH -->` with the path `test`.

    `test` is the path of a test file, either absolute or relative to the repository's root.
    """
    path = (TREE / test).resolve().relative_to(TREE.resolve()).as_posix()
    return [block for block in blocks(read(page)) if block.remarks.get("tested in") == path]

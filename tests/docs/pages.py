"""The Markdown files of the tree, and the form of a table and of a fenced block in them."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

TREE = Path(__file__).parents[2]
_PATTERNS = ("README.md", "[a-z]*/README.md", "docs/**/*.md")
PAGES = sorted(path.relative_to(TREE).as_posix() for pattern in _PATTERNS for path in TREE.glob(pattern))
_FENCED = re.compile(
    r"^(?P<remarks>(?:<!-- [^\n]* -->\n)*)```(?P<language>\w*)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL
)
_REMARK = re.compile(r"<!-- (tested in|[a-z ]+):? (.*?) ?-->")


def read(page: str) -> str:
    return (TREE / page).read_text(encoding="utf-8")


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table. Cells are text; a `|` in a cell is escaped."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


@dataclass(frozen=True)
class Block:
    """A fenced block. `span`: the place of `text` in the page.

    `remarks`: the HTML comments on the lines before it, such as `{"varies": PATTERN}`.
    """

    language: str
    text: str
    span: tuple[int, int]
    remarks: dict[str, str]


def blocks(text: str) -> list[Block]:
    """Returns the fenced blocks of a page's text."""
    return [
        Block(found["language"], found["text"], found.span("text"), dict(_REMARK.findall(found["remarks"])))
        for found in _FENCED.finditer(text)
    ]

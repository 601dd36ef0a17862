"""The Markdown files of the tree, and the form of a table in them."""

from collections.abc import Iterable, Sequence
from pathlib import Path

TREE = Path(__file__).parents[2]
_PATTERNS = ("README.md", "[a-z]*/README.md", "docs/**/*.md")
PAGES = sorted(path.relative_to(TREE).as_posix() for pattern in _PATTERNS for path in TREE.glob(pattern))


def read(page: str) -> str:
    return (TREE / page).read_text(encoding="utf-8")


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table. Cells are text; a `|` in a cell is escaped."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)

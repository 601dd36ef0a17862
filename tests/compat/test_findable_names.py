"""A user can still look up each name that the last release's manual shows, unless the name has left the product."""

import re
import subprocess

from releases import LAST, ROOT
from shoal.agent.cli.command import command_of
from shoal.agent.cli.table import COMMANDS

USER_PAGES = ("README.md", "docs/start", "docs/guides", "docs/behaviour", "docs/reference")
PRODUCT = ("agent", "capabilities", "gossip", "placement")
WORD = re.compile(r"--[a-z][\w-]*|[A-Za-z_]\w+")
# The last manual shows these as values in its examples, or as words of its tests. The source has them by chance.
NOT_OUR_NAMES = {"GbE", "a1", "app_version", "b1", "error_streaks", "fencing_token", "hourly", "same_cluster"}
NOT_OUR_NAMES |= {"Replaced"}
# The last manual listed these vendors among the accelerator labels, but no probe has ever set them.
NOT_OUR_NAMES |= {"cerebras", "moore_threads"}


def git(*words):
    return subprocess.check_output(["git", *words], cwd=ROOT, text=True)


def names_on(page):
    """Returns the flags and identifiers that a page shows as code in its sentences and tables.

    An ordinary word counts only if it stands alone or is called, since the others are mostly values of examples.
    """
    prose = re.sub(r"^ *```.*?^ *```$", "", page, flags=re.MULTILINE | re.DOTALL)
    return {
        word
        for code in re.findall(r"`([^`\n]+)`", prose)
        for word in WORD.findall(code)
        if word == code or f"{word}(" in code or re.search(r"^--|_|[a-z][A-Z]", word)
    }


def findable_words():
    pages = (ROOT / "README.md", ROOT / "docs/reference/openapi.json", *(ROOT / "docs").rglob("*.md"))
    helps = (command_of(name).parser(name).format_help() for name in COMMANDS)
    return set(WORD.findall("\n".join((*(page.read_text() for page in pages), *helps))))


def test_names_of_the_last_manual_are_in_the_manual_or_in_the_help():
    source = "\n".join(path.read_text() for package in PRODUCT for path in (ROOT / package).rglob("*.py"))
    unfindable = set(WORD.findall(source)) - findable_words() - NOT_OUR_NAMES
    paths = [path for path in git("ls-tree", "-r", "--name-only", LAST, *USER_PAGES).split() if path.endswith(".md")]
    shown = {path: names_on(git("show", f"{LAST}:{path}")) for path in paths}
    assert len(set().union(*shown.values())) > 1000
    lost = [f"{path}: {' '.join(sorted(names & unfindable))}" for path, names in shown.items() if names & unfindable]
    assert not lost, "\n".join(lost)

"""Folders and modules stay small enough to be read at a glance."""

from pathlib import Path

TREE = Path(__file__).parents[2]
PACKAGES = ("agent", "gossip", "capabilities", "placement")


def modules(*folders):
    return [path for folder in folders for path in (TREE / folder).rglob("*.py")]


def test_no_folder_has_more_than_16_entries():
    folders = {folder for path in modules(*PACKAGES, "tests") for folder in path.relative_to(TREE).parents[:-1]}
    widths = {folder: sum(each.name != "__pycache__" for each in (TREE / folder).glob("[!.]*")) for folder in folders}
    assert {folder: width for folder, width in widths.items() if width > 16} == {}


def test_no_module_has_more_than_350_lines():
    assert [path for path in modules(*PACKAGES) if path.read_text().count("\n") > 350] == []

"""Runs "Serve a model" and the README's two lines as they are written. The manual's own lab has no systemd."""

import importlib
import sys
from pathlib import Path

import pages
import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "process/manual"))
examples = importlib.import_module("manual_examples")

pytestmark = [pytest.mark.root, pytest.mark.big, pytest.mark.needs("cc", "llama-server")]


def steps(page):
    """Returns the steps of the blocks that a page leaves to this file, with the lab's names for the machines."""
    text = pages.read(page).replace("gpu-box", "alpha").replace("small-gpu", "beta")
    return list(examples.steps(text, left_to="tests/system/story/test_guide.py"))


def test_the_two_lines_of_the_readme(home_lab):
    lab = home_lab("alpha", "beta")
    for step in steps("README.md"):
        lab.ann_types(step.command)
    with lab.callers() as callers:
        assert callers.answering_models() == {"model.gguf"}

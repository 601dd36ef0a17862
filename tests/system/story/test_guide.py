"""Runs "Serve a model" and the README's two lines as they are written. The manual's own lab has no systemd."""

import importlib
import subprocess
import sys
from pathlib import Path

import pages
import pytest
from home_lab import OLLAMA_MODEL, VARIABLES

from tests.prerequisites import program

sys.path.insert(0, str(Path(__file__).parents[1] / "process/manual"))
examples = importlib.import_module("manual_examples")

pytestmark = [pytest.mark.root, pytest.mark.big, pytest.mark.needs("cc", "llama-server")]


def steps(page):
    """Returns the steps of the blocks that a page leaves to this file, with the lab's names for the machines."""
    text = pages.read(page).replace("gpu-box", "alpha").replace("small-gpu", "beta")
    return list(examples.steps(text, left_to="tests/system/story/test_guide.py"))


def test_two_readme_commands_serve_a_model_as_written(home_lab):
    lab = home_lab("alpha", "beta")
    for step in steps("README.md"):
        lab.ann_types(step.command)
    with lab.callers() as callers:
        assert callers.answering_models() == {"model.gguf"}


@pytest.mark.needs("ollama")
def test_commands_of_the_serving_guide_print_the_documented_output(home_lab, network, tmp_path):
    def check(step):
        def shows():
            may_fail = "" if step.shown is None else " || true"  # as in the manual's lab, the output then decides
            printed = lab.ann_types(f"{VARIABLES}; {{ {step.command}\n}}{may_fail}")
            return step.shown is None or examples.matches(step, printed)

        if step.command == "python example.py":  # the containers lack openai
            line = [*network.hosts["alpha"].within, program("python"), "example.py"]
            printed = subprocess.check_output(line, cwd=tmp_path / "alpha/home/ann", env={}, text=True)
            assert examples.matches(step, printed)
            assert printed.endswith(" hello\n64 dimensions\n")
        elif examples.LOOKS.match(step.command):
            lab.desk.eventually(shows, step.shown)
        else:
            assert shows(), step.shown

    lab = home_lab("alpha", "beta")
    lab.install_ollama()
    lab.as_root_everywhere("rm /home/ann/key && chown ann /home/ann/model.gguf")
    lab.ann_types(f"{VARIABLES}; cp model.gguf embed.gguf; {OLLAMA_MODEL} && scp -qr .ollama beta:")
    lab.desk.shoal("cordon", "beta")  # the guide begins with one machine
    for step in steps("docs/guides/serve.md"):
        if step.command.startswith("scp"):
            lab.desk.shoal("uncordon", "beta")
        check(step)
    lab.desk.eventually(lambda: not lab.workers(), "the end of the workers")

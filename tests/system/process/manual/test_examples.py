"""Runs the examples of the manual as they are written, each page on a cluster of its own."""

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))
examples, lab, pages = map(importlib.import_module, ("manual_examples", "manual_lab", "pages"))

# The commands of internals/ run the tests and the benches.
PAGES = [page for page in pages.PAGES if "internals/" not in page and any(examples.steps(pages.read(page)))]
# It starts a cluster of Dask.
BIG = ("docs/guides/runtimes.md",)
LABELS = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24_564, "ram_mb": 64_000}


@pytest.mark.parametrize("page", [pytest.param(page, marks=pytest.mark.big) if page in BIG else page for page in PAGES])
def test_the_examples_of_a_page_print_what_it_shows(page):
    if why := lab.why_not():
        pytest.skip(why)
    done = subprocess.run(examples.command(page), capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, (
        f"{done.stdout}{done.stderr}\nif that is right: python {examples.__file__} --write {page}"
    )


def test_a_page_becomes_steps():
    page = (
        "```python\n# a.py\nprint(1)\n```\n\n"
        "<!-- meanwhile: crash vm -->\n```console\n$ shoal a \\\n    b\none\n$ shoal c\n```\n"
        "<!-- not run: heavy -->\n```sh\nshoal d\n```\n\n```python\nprint(2)\n```\n\n```text\n2\n```\n"
    )
    found = [(step.command.splitlines()[-1], step.shown) for step in examples.steps(page)]
    saved = ("END OF FILE", None)
    assert found == [
        saved,
        ("crash vm", None),
        ("    b", "one\n"),
        ("shoal c", ""),
        saved,
        ("python example.py", "2\n"),
    ]


@pytest.mark.parametrize(
    ("printed", "is_same"),
    [("1 done  gpu-box 12s\nmore", True), ("1 failed gpu-box 3s", False), ("2 done gpu-box 3s", False), ("", False)],
)
def test_only_what_varies_may_differ(printed, is_same):
    assert examples.matches(examples.Step("shoal jobs", "1 done gpu-box 3s\n...\n"), printed) == is_same


def test_the_client_in_javascript_finds_watches_and_cancels(agents, clean_environment):
    node = pytest.importorskip("nodejs_wheel", reason="the type checker's Node.js is not installed")
    (program,) = (block.text for block in pages.blocks(pages.read("docs/reference/socket.md")))
    agent = agents("gpu-box", labels=LABELS).start().ready()
    command = ["timeout", "60", Path(node.__file__).parent / "bin/node", "--input-type=module", "-e", program]
    environment = clean_environment(SHOAL_API_SOCKET=str(agent.socket))
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as run, agent.client() as client:
        assert [run.stdout.readline() for _ in range(3)] == ["protocol 1 1\n", "found gpu-box\n", "snapshot 1\n"]
        client.drain()
        assert run.stdout.read().endswith("schedule gpu-box\n")
    assert run.returncode == 0


def test_the_lines_for_real_runtimes_are_those_that_their_tests_run():
    rows = re.findall(r"`(tests/system/runtimes/\w+\.py)` \| `(.+)` \|", pages.read("docs/reference/integrations.md"))
    assert len(rows) == 2
    for path, line in rows:
        assert line in pages.read(path)

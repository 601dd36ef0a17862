"""All public types are known to a type checker, and packages export only their public names."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
PACKAGES = ("agent", "gossip", "capabilities", "placement")


def pyright(tmp_path, *arguments):
    """Checks a copy, as another project sees it: without this project's configuration and editable install."""
    for each in PACKAGES:
        shutil.copytree(TREE / each, tmp_path / "shoal" / each, ignore=shutil.ignore_patterns("__pycache__"))
    for file in (tmp_path / "shoal" / "agent" / "top_level").iterdir():
        file.rename(tmp_path / "shoal" / file.name)
    # Pyright looks for libraries in the first Python on the PATH, and `.venv` may not be activated.
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return subprocess.run(
        [sys.executable, "-m", "pyright", *arguments],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path), "PATH": path},
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )


@pytest.mark.parametrize("package", PACKAGES)
def test_pyright_reports_full_type_completeness_for_each_public_package(package, tmp_path):
    done = pyright(tmp_path, "--verifytypes", f"shoal.{package}", "--ignoreexternal")
    assert "Type completeness score: 100%" in done.stdout, done.stdout


@pytest.mark.parametrize("package", [*PACKAGES, "agent.aio", "agent.cli", "agent.client", "agent.client.values"])
def test_packages_do_not_expose_modules_as_public_attributes(package):
    program = f"""
import types
import shoal.{package} as package
shown = [name for name in dir(package) if not name.startswith("_")]
is_whole = set(package.__all__) <= set(dir(package))
print([name for name in shown if isinstance(getattr(package, name), types.ModuleType)], is_whole)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.strip() == "[] True"


def test_a_type_checker_refuses_misspelled_imports_and_accepts_slices(tmp_path):
    wrong = [f"from shoal.{package} import Clinet" for package in (*PACKAGES, "agent.client")]
    wrong += ["from shoal import Clinet", "shoal.Client().Clinet", "shoal.aio.Clinet"]
    right = ["from shoal.agent import Client, aio", "aio.Client()", "print(Client().find()[:2][0].name)"]
    right += ["import shoal", "shoal.__version__.split()", "shoal.PlacementRequirement().equals('zone', 'b')"]
    (tmp_path / "program.py").write_text("\n".join(right + wrong))
    told = pyright(tmp_path, "program.py").stdout
    assert len(re.findall('error: .*"Clinet"', told)) == told.count("error:") == len(wrong), told


def test_the_programs_of_the_manual_pass_the_type_checker(tmp_path):
    guides = [TREE / "README.md", *(path for path in TREE.glob("docs/guides/*.md") if path.name != "tools.md")]
    pages = "".join(path.read_text() for path in guides)
    programs = re.findall(r"^```python\n(.*?)^```$", pages, re.MULTILINE | re.DOTALL)
    # An excerpt has no imports, and Lightning and transformers are installed only for the heavy tests.
    programs = [
        program for program in programs if "import " in program and not re.search("lightning|transformers", program)
    ]
    for number, program in enumerate(programs):
        named = re.match(r"# (counters\.py)\n", program)  # the next program imports it
        (tmp_path / (named[1] if named else f"program{number}.py")).write_text(program)
    told = pyright(tmp_path, "--pythonpath", sys.executable, *(path.name for path in tmp_path.glob("*.py"))).stdout
    assert " errors, " in told or " error, " in told
    # Ray and openai are not installed, and Thespian's own `receiveMessage` is inferred never to return.
    foreign = ('Import "ray"', 'Import "openai"', 'Method "receiveMessage"')
    assert [line for line in told.splitlines() if "error:" in line and not any(each in line for each in foreign)] == []


OPENINGS = ("Client", "AgentProcess", "AgentThread", "aio.Client", "aio.open_agent", "aio.open_local_agent")
PROGRAM = """# pyright: strict
from shoal.agent import {name}

async def main() -> None:
    async with {opening}() as shoal:
        await shoal.joined(5)
        print([node.name for node in await shoal.find("gpu_nvidia")])
        async with shoal.reserve(cpus=1) as claim, shoal.published("web", "one", claim.host):
            await claim.lost.wait()
        async for change in shoal.watch():
            print(change.kind)
        claim.typo = 1
"""


def test_type_checker_reports_only_the_planted_typo_for_each_kind_of_client(tmp_path):
    files = []
    for number, opening in enumerate(OPENINGS):
        name = opening.partition(".")[0]
        program = PROGRAM.format(name=name, opening=opening)
        if name != "aio":
            program = re.sub("async |await ", "", program)
        files.append(f"program{number}.py")
        (tmp_path / files[-1]).write_text(program)
    told = pyright(tmp_path, *files).stdout
    assert told.count('error: Cannot assign to attribute "typo"') == told.count("error:") == len(OPENINGS), told


MISTAKES = (
    'change.kind == "dead"',
    'node.state == "Alive"',
    'node.schedulable == "no"',
    'client.workers()[0].state == "running"',
    'client.published("embed", "1", "host:1", role="a")',
    'client.find(options={"avod": ["a"]})',
    'client.place(options={"pick": "first"})',
    "client.find(42)",
    "client.find(gpu=1)",
    'client.members(states=["up"])',
    'client.reserve(require=["gpu_nvidia"])',
)
RIGHT = (
    'change.kind == "failed" or node.state == "alive"',
    'client.published("embed", "1", "host:1", roles=["a"], labels={"slot": 1})',
    'client.find(PlacementRequirement().has("a"), options={"avoid": [node, "b"], "spread": {"label": "zone"}})',
    'node.capabilities.satisfies(PlacementRequirement().has("a"))',
)


def test_a_strict_type_checker_finds_the_usual_mistakes(tmp_path):
    head = [
        "# pyright: strict",
        "from shoal.agent import Change, Client, Node",
        "from shoal.capabilities import PlacementRequirement",
        "def use(client: Client, change: Change, node: Node) -> None:",
    ]
    lines = [*head, *(f"    if {line}: ..." if "==" in line else f"    {line}" for line in (*RIGHT, *MISTAKES))]
    (tmp_path / "program.py").write_text("\n".join(lines))
    told = pyright(tmp_path, "program.py").stdout
    found = {lines[int(number) - 1].strip() for number in re.findall(r"program.py:(\d+):\d+ - error", told)}
    assert {line.removeprefix("if ").removesuffix(": ...") for line in found} == set(MISTAKES), told


def test_a_type_checker_follows_a_pool_and_a_test_cluster(tmp_path):
    program = """
import shoal
from shoal.agent import AsyncSlot, Slot, aio

def host(slot: Slot) -> None:
    slot.ready(slot.host, health=lambda: slot.owns("key"))
    slot.lost.wait(1)

async def async_host(slot: AsyncSlot) -> None:
    await slot.ready(str(slot.claim.gpus[0] + slot.epoch))
    await slot.lost.wait()

async def main() -> None:
    async with aio.Client() as client, client.pool("counters", slots=3, run=async_host, gpus=1) as pool:
        (await pool.owner("key")).handle.split()

with shoal.testing.cluster(["true"], a={"zone": "b"}) as nodes, nodes["a"].pool("counters", run=host) as pool:
    pool.call("key", lambda owner: owner.handle).split()
    pool.call("key", lambda owner: len(owner.handle)).split()  # wrong
    nodes["a"].pool("counters", gpu=1)  # wrong
"""
    (tmp_path / "program.py").write_text(program)
    told = pyright(tmp_path, "program.py").stdout
    wrong = {str(number) for number, line in enumerate(program.splitlines(), 1) if line.endswith("# wrong")}
    assert set(re.findall(r"program.py:(\d+):\d+ - error", told)) == wrong, told

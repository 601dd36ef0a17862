"""Runs the commands of docs/start/tutorial.md and docs/guides/jobs.md."""

import os
import re
import subprocess
import sys
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"


def blocks(page, language):
    found = re.findall(r"^```(\w*)\n(.*?)^```$", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL)
    return [text for kind, text in found if kind == language]


def run_script(script, directory, variables):
    """Runs the script with `sh -e`, and returns its output. Its programs, but for `shoal`, only say that they ran."""
    programs = directory / "bin"
    programs.mkdir()
    others = {name: f'echo {name} "$@"' for name in ("python", "torchrun", "docker")}
    others["jupyter"] = 'echo jupyter "$@"; exec sleep 300'
    for name, text in ({"shoal": f'exec "{sys.executable}" -m shoal.agent.cli "$@"'} | others).items():
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    with (directory / "output").open("w") as output:
        process = subprocess.Popen(
            ["sh", "-ec", f"{script}\nwait"],
            cwd=directory,
            env=variables | {"PATH": f"{programs}:{variables['PATH']}"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        process.wait(90)
    finally:
        if process.returncode != 0:
            subprocess.run(["kill", "-KILL", "--", f"-{process.pid}"], check=False)
    printed = (directory / "output").read_text()
    assert process.returncode == 0, printed
    return printed


def test_the_tutorial_prints_what_it_shows(directory, clean_environment, free_port):
    script = (
        "\n".join(blocks("start/tutorial.md", "sh")).replace("7941", str(free_port())).replace("7942", str(free_port()))
    )
    # A slow machine must not change what happens: the jobs of a loop run until one of them has had to wait.
    script = script.replace("sleep 2", '[ $1 = 1 ] || until grep -q "waiting for" output; do sleep 0.05; done')
    script = script.replace("sleep 1; ", "")
    variables = clean_environment(SHOAL_CONFIG=os.devnull, CUDA_VISIBLE_DEVICES="")
    printed = run_script(script, directory, variables)
    assert sorted(re.findall(r"job (\d) on gpu-box", printed)) == list("123456")
    for block in blocks("start/tutorial.md", "text"):
        assert block.strip() in printed


def test_the_recipes_of_jobs_run(lab, directory):
    (directory / "configs").mkdir()
    (directory / "configs/a b.yaml").touch()
    (directory / "sweep.py").write_text(blocks("guides/jobs.md", "python")[0])
    script = "\n".join(blocks("guides/jobs.md", "sh")).replace("gpu-box", "away")
    script = re.sub(
        r"(shoal logs \$job) --follow +# the tunnel.*", r"until \1 | grep jupyter; do sleep 0.1; done", script
    )
    script += f"\n{sys.executable} sweep.py\nfor job in 3 4 5 6; do shoal logs $job --follow; done"
    printed = run_script(script, directory, lab.variables | {"XDG_STATE_HOME": str(directory / "state")})
    for line, count in (
        ("2: 10 done", 1),
        ("python train.py --seed 3", 2),
        ("python plot.py", 1),
        ("python train.py --config configs/a b.yaml", 1),
        ("torchrun train.py", 2),
        ("jupyter lab --no-browser --port 2", 1),
        ("7 cancelled", 1),
        ('docker run --rm --init --gpus "device=', 1),
    ):
        assert printed.count(line) == count, printed

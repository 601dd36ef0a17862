"""Programs for another processor: what the kernel says of them, and where the queue sends their jobs."""

import shutil
import sys
from pathlib import Path

import pytest
from shoal.agent.errors import Refused
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.keeper import executables
from shoal.agent.jobs.model.keeper_messages import exit_report_for_error

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs ELF programs")
FOREIGN = exit_report_for_error(Refused("train is not built for board")).replace(is_foreign=True)


@on_linux
@pytest.mark.parametrize(
    ("command", "line", "is_foreign"),
    [
        ("./vax", "", True),
        ("vax", "", True),
        ("/usr/bin/env vax", "", True),
        ("./script", "#!./vax -u", True),
        ("./script", "#!/usr/bin/env vax", True),
        ("./script", "#!/usr/bin/env -S vax -u", True),
        ("./script", "#!/usr/bin/env -S PATH=/elsewhere vax", False),
        ("./script", "#!/bin/sh\nvax", False),
        ("./script", "#!", False),
        ("./script", "#!/bin/\0", False),
        ("./script", "vax", False),
        ("./typo", "", False),
        ("/usr/bin/env", "", False),
    ],
)
def test_program_or_interpreter_built_for_another_architecture_is_detected(
    spec, grant, tmp_path, command, line, is_foreign
):
    native = Path("/bin/sh").read_bytes()
    for name, content in {"vax": native[:18] + bytes([75, 0]) + native[20:], "script": line.encode()}.items():
        (tmp_path / name).write_bytes(content)
        (tmp_path / name).chmod(0o755)
    job = spec.replace(arguments=command.encode().split(), directory=bytes(tmp_path))
    launch = job.build_launch(grant("a")["claims"], 0, "")
    why = executables.architecture_mismatch(launch, {b"PATH": bytes(tmp_path)})
    assert why.partition(" (")[0] == (f"{tmp_path}/vax is not built for a" if is_foreign else "")
    if is_foreign:
        variables = {b"PATH": bytes(tmp_path) + b":later"}
        assert not executables.has_runnable_alternative_on_path(launch, variables)
        (tmp_path / "later").mkdir()
        (tmp_path / "later/vax").symlink_to("/bin/sh")
        assert executables.has_runnable_alternative_on_path(launch, variables) == (command == "vax")


@on_linux
def test_architecture_check_does_not_run_the_program_that_it_checks(capfd):
    assert not executables._kernel_refuses_format(shutil.which("uname").encode())
    assert capfd.readouterr().out == ""


def refuse_on(queue, node):
    key = queue.prepare(node)
    assert queue.links.last(PrepareCopy).terms.skips_foreign
    queue.hear(key, node, ended=FOREIGN)


def test_only_the_job_with_a_wrong_architecture_program_avoids_the_node(queue):
    queue.submit()
    queue.submit()
    refuse_on(queue, "board")
    queue.wait(3600)
    assert queue.avoided() == {"1": ["board"], "2": []}
    assert queue.tasks("state", "attempt", "reason")[0] == ("waiting", 0, f"waiting; {FOREIGN.error_message}")


@pytest.mark.parametrize("other", [FOREIGN, exit_report_for_error(Refused("no directory"))])
def test_program_for_the_wrong_architecture_is_launched_anyway_if_no_node_can_run_it(queue, other):
    queue.submit()
    refuse_on(queue, "board")
    queue.hear(queue.prepare("box"), "box", ended=other)
    queue.refuse("1")
    queue.prepare("board")
    assert not queue.links.last(PrepareCopy).terms.skips_foreign


def test_job_waits_for_an_unreachable_node_instead_of_using_a_wrong_architecture_node(queue):
    queue.links.down["box"] = "no login"
    queue.submit()
    refuse_on(queue, "board")
    queue.refuse("1")
    queue.wait(5)
    assert queue.avoided() == {"1": ["board", "box"]}


def test_job_array_keeps_avoiding_a_wrong_architecture_node_when_no_other_node_is_available(queue):
    queue.submit(tasks=2)
    queue.end(queue.start("a"), 0)
    refuse_on(queue, "board")
    queue.refuse("1_1")
    queue.wait(5)
    assert queue.avoided() == {"1_1": ["board"]}

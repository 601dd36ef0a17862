"""The words and variables on the way to a command, and the choice of the program that ssh starts."""

import os
import subprocess
import sys

import pytest
from shoal.agent.cli.command import command_of
from shoal.agent.cli.commands.jobs.options import split_options_from_command
from shoal.agent.client.claim import Claim
from shoal.agent.client.library_values import convert_placement_arguments
from shoal.agent.errors import BadConfiguration
from shoal.agent.jobs.keeper.run_environment import thread_variables_for_shared_node
from shoal.agent.jobs.model.options import parse_job_options
from shoal.agent.jobs.model.spec import JobSpec, merge_variables, without_login_variables
from shoal.agent.jobs.system import ssh


@pytest.mark.parametrize(
    ("line", "own", "command"),
    [
        ("--gpus 1 -- a --gpus 2 -- b", "--gpus 1", "a --gpus 2 -- b"),
        ("--gpus=1 python -o json", "--gpus=1", "python -o json"),
        ("--wait python x", "--wait", "python x"),
        ("--wait 5x python", "--wait=5x", "python"),
        ("--wait -- 7z x", "--wait", "7z x"),
        ("--name -- x", "--name", "x"),
        ("--gpus 1 sh x -- y", "--gpus 1", "sh x -- y"),
        ("--wait true -- x", "--wait true", "x"),
        ("box --gpus 1 -- x", "box --gpus 1", "x"),
        ("-- --help", "", "--help"),
        ("--cpus", "--cpus", ""),
    ],
)
def test_the_command_is_split_from_the_options(line, own, command):
    assert split_options_from_command(command_of("exec").parser("exec"), line.split()) == (own.split(), command.split())


@pytest.mark.parametrize(
    ("name", "address", "expected"),
    [
        ("gpu1.lab", "10.0.0.7:7931", ["gpu1.lab", "10.0.0.7"]),
        ("gpu1", "[fe80::1%eth0]:7931", ["gpu1", "fe80::1%eth0"]),
        *((name, "10.0.0.7:1", ["10.0.0.7"]) for name in ("-oProxyCommand=x", "a b", "$(x)", "root@b", "a\n", "")),
        ("-a", "-b:1", []),
    ],
)
def test_node_name_is_used_as_the_ssh_host_only_if_it_is_a_plain_host_name(name, address, expected):
    assert ssh.candidate_hosts({"name": name, "addr": address}) == expected


def test_job_takes_only_gpu_variables_from_the_environment_in_its_claim():
    claim = {"name": "n", "claim_id": "c", "node_id": "1", "fence": 1, "launch": {"socket": "s"}}
    claim["env"] = {"CUDA_VISIBLE_DEVICES": "", "LD_PRELOAD": "/x", "OMP_NUM_THREADS": "8"}
    spec = JobSpec(arguments=[b"x"], directory=b"/", variables={b"OMP_NUM_THREADS": b"1"}, request={})
    expected = {b"CUDA_VISIBLE_DEVICES": b"", b"SHOAL_GPU_UUIDS": b"", b"SHOAL_NODE": b"n", b"SHOAL_CLAIM": b"c"}
    assert spec.build_launch([claim], 0, "secret").assigned == expected | {b"APPTAINERENV_CUDA_VISIBLE_DEVICES": b""}


@pytest.mark.parametrize(
    ("nodes", "gpus", "inherited", "threads"),
    [
        ("aab", 1, {}, b"6"),
        ("aab", 2, {}, b"3"),
        ("a" * 16, 1, {}, b"1"),
        ("abb", 1, {}, None),
        ("aab", 1, {b"OMP_NUM_THREADS": b"12"}, None),
    ],
)
def test_copies_without_cpus_divide_the_cores_of_their_node(spec, grant, monkeypatch, nodes, gpus, inherited, threads):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(12), raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 12)
    claims = [claim | {"gpus": [*range(gpus)]} for claim in grant(*nodes)["claims"]]
    launch = spec.replace(is_distributed=True).build_launch(claims, 0, "secret")
    variables = thread_variables_for_shared_node(launch, launch.build_environment(inherited))
    assert variables.get(b"OMP_NUM_THREADS") == threads


@pytest.mark.parametrize(
    ("gpus", "is_distributed", "inherited", "threads"),
    [
        (4, True, None, b"2"),
        (16, True, None, b"1"),
        (0, True, None, b"8"),
        (4, False, None, b"8"),
        (4, True, b"5", b"5"),
    ],
)
def test_ranks_of_a_distributed_copy_share_its_threads(spec, grant, gpus, is_distributed, inherited, threads):
    claims = [claim | {"gpus": [*range(gpus)], "env": {"OMP_NUM_THREADS": "8"}} for claim in grant("a")["claims"]]
    variables = {b"OMP_NUM_THREADS": inherited} if inherited else {}
    launch = spec.replace(is_distributed=is_distributed, variables=variables).build_launch(claims, 0, "secret")
    assert launch.build_environment(variables)[b"OMP_NUM_THREADS"] == threads


def test_a_claim_stands_for_its_node_in_a_list_of_nodes():
    claim = Claim(claim_id="c", node_id="0123abcd", name="alpha")
    for keywords in ({"avoid": [claim]}, {"avoid": claim}, {"options": {"avoid": [claim]}}):
        assert parse_job_options(["true"], **keywords).avoid == ["0123abcd"]
    options = {"avoid": ["beta", claim], "spread": {"label": "rack", "placed": [claim]}}
    converted = convert_placement_arguments({"options": options})["options"]
    assert converted == {"avoid": ["beta", "0123abcd"], "spread": {"label": "rack", "placed": ["0123abcd"]}}


def test_job_inherits_the_callers_environment_except_login_specific_variables():
    caller = {b"PATH": b"/venv:/bin", b"HOME": b"/a", b"SSH_AUTH_SOCK": b"/s", b"LR": b"3"}
    login = {b"PATH": b"/bin:/opt", b"HOME": b"/b"}
    assert merge_variables(login, without_login_variables(caller)) == {
        b"PATH": b"/venv:/bin:/opt",
        b"HOME": b"/b",
        b"LR": b"3",
    }


def program(path):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f'#!/bin/sh\necho {path.name} "$@"\n')
    path.chmod(0o755)
    return str(path)


def launched(python, path="/usr/bin:/bin"):
    done = subprocess.run(
        ["/bin/sh", "-c", ssh.remote_shell_command("--relay")],
        input=ssh.stdin_lines_to_select_remote_python(python),
        env={"PATH": path},
        capture_output=True,
        check=False,
    )
    return done.stdout.decode()


def test_remote_launch_prefers_the_agents_python_to_the_shoal_program_on_path(tmp_path):
    python, path = program(tmp_path / "a 'b' $(c)" / "python"), f"{tmp_path}/bin:/usr/bin:/bin"
    program(tmp_path / "bin" / "shoal")
    assert launched(python, path) == "python -P -m shoal.agent.cli exec --relay\n"
    assert launched(f"{python}-gone", path) == launched("python", path) == "shoal exec --relay\n"


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: a directory of another user")
def test_remote_launch_avoids_a_python_owned_by_another_user_unless_the_caller_uses_it(tmp_path, monkeypatch):
    python, path = program(tmp_path / "theirs" / "python"), f"{tmp_path}/bin:/usr/bin:/bin"
    program(tmp_path / "bin" / "shoal")
    os.chown(tmp_path / "theirs", 12345, 12345)
    assert launched(python, path) == "shoal exec --relay\n"
    monkeypatch.setattr(sys, "executable", python)
    assert launched(python, path).startswith("python ")


def test_shoal_ssh_variable_accepts_a_program_path_or_a_command_line(tmp_path, monkeypatch):
    path = program(tmp_path / "my ssh")
    for given, words in ((path, [path]), ("sh -c 'a b'", ["sh", "-c", "a b"])):
        monkeypatch.setenv("SHOAL_SSH", given)
        assert ssh.client_command(os.environb) == words
    for given in ("no-such-program", "sh '", " "):
        monkeypatch.setenv("SHOAL_SSH", given)
        with pytest.raises(BadConfiguration):
            ssh.client_command(os.environb)

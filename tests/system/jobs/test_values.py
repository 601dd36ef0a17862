"""Jobs run where their prices and version series say, and each command warns once about a plainly mistaken value."""

import subprocess
import sys

import pytest

from tests.deadlines import PATIENCE

IN_GB = "ram_mb>=128"
SAID = "ram_mb>=128 means 128 MiB"


@pytest.fixture
def priced(lab, eventually):
    lab.home.call("labels_set", {"labels": {"price": "0.9", "tool_solver_version": "3.10.2"}})
    lab.away.call("labels_set", {"labels": {"price": "0.45", "tool_solver_version": "3.1.7"}})
    eventually(lambda: len(lab.home.call("find", {"requirement": "has(price)"})["nodes"]) == 2, "both prices")
    yield lab
    for agent in (lab.home, lab.away):
        agent.call("labels_unset", {"keys": ["price", "tool_solver_version"]})


@pytest.mark.parametrize("require", ["price<=0.50", "tool_solver_version!=3.10"])
def test_job_placement_compares_prices_as_numbers_and_versions_as_versions(priced, require):
    assert priced.run("--require", require, "--", "printenv", "SHOAL_NODE") == (0, b"away\n", b"")


def test_price_labels_sort_numerically_and_explain_quotes_the_unmet_bound(priced):
    assert priced.run("--sort", "label:tool_solver_version", "-o", "name", command="members")[1].split()[0] == b"away"
    assert priced.run("--sort=-label:price", "-o", "name", command="members")[1].split()[0] == b"home"
    assert b"nearest\n  away  only price<0.3 (has 0.45)" in priced.run("price<0.3", command="explain")[1]


@pytest.mark.parametrize(
    "words",
    [
        ("exec", "--require", IN_GB, "--", "true"),
        ("claim", "--cpus", "1", "--ttl", "1", "--require", IN_GB),
        ("claim", "--anywhere", "--cpus", "1", "--ttl", "1", "--require", IN_GB),
        ("gpus", IN_GB),
    ],
)
def test_suspicious_requirement_value_gets_one_warning_without_a_terminal(lab, words):
    code, _, err = lab.run(*words[1:], command=words[0])
    assert (code, err.decode().count(SAID)) == (0, 1)


def test_submit_prints_a_value_warning_once_and_keeps_it_out_of_the_job_log(lab):
    _, out, err = lab.run("--require", IN_GB, "--", "echo", "result", command="submit")
    assert err.decode().count(SAID) == 1
    assert lab.run("--job", out.strip(), command="wait")[0] == 0
    assert lab.run(out.strip(), command="logs")[1] == b"result\n"


def test_repeated_python_submits_warn_once_and_succeed_when_warnings_are_errors(lab):
    program = f"from shoal.agent import submit\nfor _ in range(2): submit(['true'], require={IN_GB!r}).wait()"
    done = subprocess.run(
        [sys.executable, "-W", "error::UserWarning", "-c", program],
        env=lab.variables, cwd=lab.directory, capture_output=True, text=True, timeout=PATIENCE, check=True,
    )  # fmt: skip
    assert done.stderr.count(SAID) == 1

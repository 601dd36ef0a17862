"""Real programs as supervised workers: one node loses power, another is drained, and a caller loses no request."""

import contextlib
import importlib.util
import json
import shutil
import sys
from pathlib import Path

import pytest
import serving
import tiny_model

pytestmark = pytest.mark.root


def nodes(site, machine=None):
    rows = (machine or site.alpha).call("workers", {"name": serving.NAME})["workers"]
    return sorted(row["node"] if row["state"] == "ready" else row["state"] for row in rows)


def counts(site):
    path = site.home() / "counts"
    return json.loads(path.read_text()) if path.exists() else {}


@contextlib.contextmanager
def running(site, machine, script):
    """Runs a user's program during the block, and shows the logs of the home if that fails."""
    process = machine.start("ann", script)
    try:
        yield process
    except AssertionError:
        for path in site.home().glob("*.log"):
            print(f"--- {path.name}\n{path.read_text()[-6000:]}")
        raise
    finally:
        process.kill()
        process.wait()


def supervisor_line(site, kind):
    """Prepares the machines for a kind of worker, and returns the command that keeps two."""
    if kind in ("http", "llama"):
        command = f"{sys.executable} -Sm http.server {{port}}"
        if kind == "llama":
            model = tiny_model.write(site.directory / "tiny.gguf")
            command = f"{shutil.which('llama-server')} -m {model} --threads 1 --port {{port}}"
        health = "/health" if kind == "llama" else "/"
        options = f"--count 2 --gpus 1 --health {health}"
        return f"exec shoal supervise {serving.NAME} {options} -- {command} >>supervise.log 2>&1"
    for machine in site.machines:  # runtimes learn their own address from the default route, which ends at the switch
        machine.run("ip route add default dev eth0", "root")
        if kind == "thespian":
            machine.run(f"export TMPDIR={site.local}; {serving.line(site, kind, 'join')}")
    if kind == "ray":
        serving.start_ray(site)
    return serving.line(site, kind, "supervise")


def needs(is_there, what):
    return [pytest.mark.big, pytest.mark.skipif(not is_there, reason=f"needs {what}")]


@pytest.mark.parametrize(
    "kind",
    [
        "http",
        pytest.param("thespian", marks=pytest.mark.big),
        pytest.param("llama", marks=needs(shutil.which("llama-server"), "llama-server")),
        pytest.param("ray", marks=needs(importlib.util.find_spec("ray"), "Ray")),
    ],
)
def test_client_loses_no_request_during_a_power_failure_and_a_drain(own_site, kind):
    site, alpha = own_site, own_site.alpha

    def until(holds, what):
        site.wait_until(holds, what, 120)

    line = supervisor_line(site, kind)
    alpha.call("cordon")
    with running(site, alpha, line):
        until(lambda: nodes(site) == ["beta", "gamma"], "two workers")
        alpha.call("uncordon")
        with running(site, alpha, serving.line(site, kind, "call")) as caller:
            until(lambda: counts(site).keys() >= {"beta", "gamma"}, "answers of both")
            site.beta.switch_off()
            until(lambda: nodes(site) == ["alpha", "gamma"] and "alpha" in counts(site), "the replacement")
            site.gamma.call("drain")
            until(lambda: not site.gamma.call("claims")["claims"], "the end of the drain")
            assert nodes(site) == ["alpha", "alpha"]
            (site.home() / "stop").touch()
            assert caller.wait(120) == 0
            assert counts(site).keys() - {"failed on beta"} == {"alpha", "beta", "gamma"}
    if kind in ("ray", "thespian"):
        created = [each.split() for each in (site.home() / "supervise.log").read_text().splitlines()]
        known = {(words[1], words[2], words[3]) for words in created if words[:1] == ["created"]}
        assert known >= {("alpha", claim["claim_id"], "ready") for claim in alpha.call("claims")["claims"]}


@pytest.mark.parametrize("kind", ["http", pytest.param("thespian", marks=pytest.mark.big)])
def test_standby_supervisor_takes_over_when_the_active_supervisor_loses_power(own_site, kind):
    """The worker that the dead supervisor has started elsewhere runs on, and an agent's restart starts nothing."""
    site, log = own_site, own_site.home() / "supervise.log"
    line = supervisor_line(site, kind)
    site.alpha.call("cordon")
    with running(site, site.beta, line):
        site.wait_until(lambda: nodes(site) == ["beta", "gamma"], "two workers", 120)
        (kept,) = site.gamma.call("claims")["claims"]
        site.alpha.call("uncordon")
        with running(site, site.alpha, line):
            site.wait_until(lambda: "stands by" in log.read_text(), "the standby", 120)
            for machine in (site.gamma, site.beta):
                machine.kill_agent()
                machine.start_agent()
                site.await_cluster()
            site.wait_until(lambda: "sees the cluster again" in log.read_text(), "the supervisor's return", 120)
            if kind == "thespian":  # its own supervision ends the children of a system that shuts down
                # Unlike in a real power cut, beta's supervisor sees its worker end. It must find no node for another.
                for machine in (site.alpha, site.gamma):
                    machine.call("cordon")
                head = site.alpha.host.v4
                folder = Path(serving.__file__).parent
                site.beta.run(
                    f"PYTHONPATH={folder} python -c 'import serving; serving.thespian_system(\"{head}\").shutdown()'"
                )
            site.beta.switch_off()
            for machine in (site.alpha, site.gamma):
                machine.call("uncordon")
            site.wait_until(lambda: nodes(site) == ["alpha", "gamma"], "the replacement", 120)
            assert [claim["claim_id"] for claim in site.gamma.call("claims")["claims"]] == [kept["claim_id"]]
            if kind == "http":
                assert log.read_text().count("starts a worker") == 3

"""Records what a release stores, in the folder of its name: python tests/compat/record.py COMMIT

First add the commit to `tests/system/releases.py`. A folder is recorded once, and never changed. It needs root.
"""

import base64
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import installed_lines
import scene
import sent_files
import stored_jobs
from releases import python

from tests.system.conftest import AgentProcess, environment, wait_until

# An agent for which a node has been dead "for a day" after a few seconds.
_HASTY_AGENT = """
import functools, sys
from shoal.agent.cli import main
from shoal.agent.daemon import parts

parts.settings_of = functools.partial(parts.settings_of, reap_after=5)
main(sys.argv[1:])
"""
_STOP_FIRST_SUPERVISOR = """
import signal, sys, shoal

with shoal.Client(sys.argv[1]).supervise("ledger", count=1, cpus=1, start=lambda **_: None, stop_first=True):
    signal.pause()
"""


def record(release, agents, directory):
    folder = scene.HERE / release
    agent, other = scene.start_pair(agents, directory, release)
    codes, commands = zip(*scene.commands(), strict=True)
    outcomes = scene.run(release, agent, commands)
    wrong = [each for each in zip(codes, commands, outcomes, strict=True) if each[0] != each[2]["code"]]
    assert not wrong, wrong

    serve_for_a_moment(release, agent)
    (directory / "second.key").touch(0o600)
    (directory / "second.key").write_bytes(base64.b64encode(bytes(range(1, 33))))
    outcomes = scene.run(release, agent, (*scene.STORING_CLAIMS, *scene.STORING))
    assert not any(outcome["code"] for outcome in outcomes), outcomes
    # An agent stores the workers of other nodes when it stops.
    with other.client() as shoal, shoal.published("embed", "far", "10.0.0.8:9000"):
        wait_until(lambda: agent.call("workers", {"name": "embed"})["workers"], "the other node's worker")
        agent.stop()
    # Only a killed agent leaves claims in `claims.changes`.
    outcomes = scene.run(release, agent.start().ready(), scene.LOGGED_CLAIMS)
    assert not any(outcome["code"] for outcome in outcomes), outcomes
    claim_with_terms(agent)
    kill_with_workers(agent)
    shutil.rmtree(folder / "state", ignore_errors=True)
    shutil.copytree(agent.state, folder / "state", ignore=shutil.ignore_patterns("lock"))
    outlive_a_peer(release, agent, scene.make(agents, directory, "lost", release, scene.PLAIN, seed=other))
    shutil.copy(agent.state / "peers.json", folder / "state")
    stored_jobs.record(release, agents("worker", labels=scene.GPU_BOX).of_release(release).start().ready())
    installed_lines.record(release, agents("server", labels=scene.GPU_BOX).of_release(release).start().ready())
    sent_files.record(release, agents("sender", labels=scene.PLAIN).of_release(release).start().ready())
    track_a_remote_worker(release, agents, directory)


def track_a_remote_worker(release, agents, directory):
    """Writes the folder `stop-first`, with the claim that a supervisor on `desk` tracks on `box`."""
    desk, box = scene.start(agents, directory, desk=(release, scene.PLAIN), box=(release, scene.PLAIN))
    box.call("claim", {"claim_id": "old", "cpus": 1, "ttl_s": 600})
    with stored_jobs.new_home() as home, box.client() as shoal, shoal.published("ledger", "old", "-", claim_id="old"):
        line, written = [*python(release), "-c", _STOP_FIRST_SUPERVISOR, desk.socket], home / "shoal/stop-first"
        with subprocess.Popen(line, env=environment(XDG_STATE_HOME=str(home))) as supervisor:
            wait_until(
                lambda: any(json.loads(file.read_text())[0][4] > 600 for file in written.glob("*/ledger.json")),
                "the stored claim with its lease",
            )
            supervisor.kill()
        shutil.copytree(written, scene.HERE / release / "stop-first", dirs_exist_ok=True)


def serve_for_a_moment(release, agent):
    """Leaves a supervised worker on GPU 0 in `lasting.json`, where it stays for some minutes after its end."""
    with stored_jobs.new_home() as home:
        line = [*python(release), "-m", "shoal.agent.cli", "--socket", agent.socket, "supervise", "web", "--count"]
        where = {"env": environment(XDG_STATE_HOME=str(home)), "cwd": home}
        with subprocess.Popen([*line, "1", "--gpus", "1", *stored_jobs.SERVE], **where) as supervisor:
            wait_until((agent.state / "lasting.json").exists, "the stored worker")
            supervisor.terminate()
        subprocess.run([*line, "0"], check=True, **where)
        wait_until(lambda: not agent.call("claims")["claims"], "the end of the worker")


def outlive_a_peer(release, agent, lost):
    agent.command = (*python(release), "-c", _HASTY_AGENT)
    lost.start().ready()
    agent.start().ready()
    wait_until(lambda: lost.address in (agent.state / "peers.json").read_text(), "the stored peer")
    lost.kill()
    wait_until(lambda: agent.status().get("long_dead"), "the dead peer", 180)
    agent.stop()


def claim_with_terms(agent):
    agent.call("uncordon")
    for claim_id, terms in scene.STORED_TERMS.items():
        assert agent.call("claim", {"claim_id": claim_id, "cpus": 1, "ttl_s": 3600, **terms})["granted"]
    agent.call("cancel", {"claim_id": "stopping"})
    agent.call("cordon")


def kill_with_workers(agent):
    stored = agent.state / "runtimes.json"
    with (
        agent.client() as shoal,
        shoal.published("chat", "serving", "10.0.0.7:8000", claim_id="card", labels={"model": "small"}),
        shoal.published("chat", "loading", "10.0.0.7:8001", claim_id="memory", state="starting"),
    ):
        wait_until(lambda: stored.exists() and "loading" in stored.read_text(), "the stored workers")
        agent.kill()


def main(release):
    made = []
    with tempfile.TemporaryDirectory() as directory:

        def agents(name, **settings):
            made.append(AgentProcess(Path(directory), name, settings))
            return made[-1]

        try:
            record(release, agents, Path(directory))
        finally:
            for agent in made:
                agent.kill()


if __name__ == "__main__":
    main(sys.argv[1])

"""Records what a release offers and stores, in the folder of its name: python tests/compat/record.py COMMIT

First add the commit to `releases.RELEASES`, and write the folder's `commands.txt` and `program.py`. A folder is
recorded once. Its lists are promises, so no line is ever removed from them.
"""

import base64
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import scene
import stored_jobs
from releases import python

from tests.system.conftest import AgentProcess, wait_until


def record(release, agents, directory):
    folder = scene.HERE / release
    (folder / "surface.txt").write_bytes(subprocess.check_output([*python(release), scene.HERE / "surface.py"]))
    agent = scene.start_pair(agents, directory, release)
    codes, commands = zip(*scene.commands_of(release), strict=True)
    outcomes = scene.run(release, agent, commands)
    wrong = [each for each in zip(codes, commands, outcomes, strict=True) if each[0] != each[2]["code"]]
    assert not wrong, wrong
    (folder / "fields.txt").write_text("".join(f"{line}\n" for line in sorted(scene.fields(commands, outcomes))))

    (directory / "second.key").touch(0o600)
    (directory / "second.key").write_bytes(base64.b64encode(bytes(range(1, 33))))
    claims = scene.STORING_CLAIMS if "command claim" in scene.lines_of(release, "surface.txt") else ()
    outcomes = scene.run(release, agent, (*claims, *scene.STORING))
    assert not any(outcome["code"] for outcome in outcomes), outcomes
    agent.stop()
    if (agent.state / "claims.changes").exists():  # only a killed agent leaves claims in that log
        outcomes = scene.run(release, agent.start().ready(), scene.LOGGED_CLAIMS)
        if scene.has_workers(release):
            kill_with_workers(agent)
        else:
            agent.kill()
        assert not any(outcome["code"] for outcome in outcomes), outcomes
    shutil.rmtree(folder / "state", ignore_errors=True)
    shutil.copytree(agent.state, folder / "state", ignore=shutil.ignore_patterns("lock"))
    if "command submit" in scene.lines_of(release, "surface.txt"):
        stored_jobs.record(release, agents("worker", labels=scene.GPU_BOX).of_release(release).start().ready())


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

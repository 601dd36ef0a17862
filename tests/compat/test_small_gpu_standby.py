"""A card and integrated graphics, under a standby of 0.11.0, which does not rank them."""

import contextlib
import subprocess
import sys
from types import SimpleNamespace

import pytest
import scene
from installation import Installation
from releases import TODAY, python

from tests.system.conftest import PATIENCE, wait_until

BEFORE = "abebb9cd"
CARD = scene.GPU_BOX | {"gpu_count": 1}
SERVER = ("--", sys.executable, "-Sm", "http.server", "--bind", "127.0.0.1", "{port}")


@pytest.fixture
def lab(agents, directory):
    """A worker has got the graphics of desk. The card of box has become free after the standby began."""
    site = Installation(directory)
    site.install(TODAY)
    box, _ = scene.start(agents, directory, box=(TODAY, CARD), desk=(BEFORE, CARD | {"gpu_display_only": True}))

    def supervise(release, *words):
        """All use the queue of box. A slow first login from desk would make a start go to another node."""
        line = [*python(release), "-m", "shoal.agent.cli", "--socket", box.socket]
        line += ["supervise", "web", "--count", "1", "--gpus", "1", *words]
        process = stack.enter_context(subprocess.Popen(line, env=site.variables, cwd=directory))
        stack.callback(process.terminate)
        return process

    def serving():
        return [row["node"] for row in box.call("workers", {})["workers"] if row["state"] == "ready"]

    def remark():
        return box.call("services", {})["services"][0]["slow"] or ""

    with contextlib.ExitStack() as stack:
        stack.callback(wait_until, lambda: not serving(), "the end of the workers")
        stack.callback(site.shoal, box, "cancel", "--all")
        box.call("claim", {"claim_id": "busy", "gpus": 1, "ttl_s": 600})
        acting = supervise(TODAY, *SERVER)
        wait_until(lambda: serving() == ["desk"], "the worker")
        standby = supervise(BEFORE, *SERVER)
        wait_until(lambda: len(box.call("workers", {})["supervisors"]) == 2, "the standby")
        box.call("release", {"claim_id": "busy"})
        wait_until(lambda: "is free on box; to move there, restart" in remark(), "the remark")
        yield SimpleNamespace(acting=acting, standby=standby, supervise=supervise, serving=serving, remark=remark)


@pytest.mark.long
def test_worker_move_to_a_better_gpu_is_planned_after_the_old_standby_supervisor_exits(lab):
    lab.standby.terminate()
    wait_until(lambda: "it moves to box" in lab.remark(), "the plan to move")


@pytest.mark.big
def test_old_standby_supervisor_rolls_a_failed_update_back_onto_the_discrete_gpu(lab):
    lab.acting.terminate()
    restart = lab.supervise(TODAY, "--restart", *SERVER)
    wait_until(lambda: "box" in lab.serving(), "the successor")
    wait_until(lambda: lab.serving() == ["box"], "the end of the fallback")
    restart.terminate()
    script = '[ "$SHOAL_NODE" = desk ] && exec "$@"'
    update = lab.supervise(TODAY, "--update", "--", "sh", "-c", script, "sh", *SERVER[1:])
    assert update.wait(3 * PATIENCE) == 1
    assert wait_until(lab.serving, "the rollback") == ["box"]

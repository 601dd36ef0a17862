"""A cluster of the last release is upgraded node by node, under a sweep with sent files, a service and a pool."""

import contextlib
import json
import subprocess
import sys
from urllib.request import urlopen

import scene
from counters_pool import CountersPool
from installation import Installation
from job_processes import kill_all
from releases import LAST, TODAY
from shoal.agent import __version__

from tests.system.conftest import PATIENCE, wait_until

TASKS = range(1, 13)
# A task runs in a copy of its files, so it finds the test's directory in a variable.
TASK = """
echo "$SHOAL_TASK" >>"$TEST_DIRECTORY/ran"
until [ -e "$TEST_DIRECTORY/go" ] || [ -e "$TEST_DIRECTORY/go$SHOAL_TASK" ]; do sleep 0.1; done
cat input >>"out/$SHOAL_TASK"
echo "end of $SHOAL_TASK"
"""
SWEEP = ("--gpus", "1", "--array", f"1-{TASKS[-1]}", "--send", "input", "--send", "out", "--fetch", "out")
PLAIN_JOB = "echo plain >>unsent; until [ -e go ]; do sleep 0.1; done"
SERVER = f'echo "$SHOAL_NODE" >>served; exec {sys.executable} -Sm http.server -d empty --bind 127.0.0.1 "$0"'
SERVICE = ("web", "--count", "2", "--cpus", "1", "--require", "zone=west, ram_mb>=1GiB", "--health", "/")


def words_in(path):
    return path.read_text().split() if path.exists() else []


def test_no_task_result_or_write_is_lost_and_no_worker_is_replaced(agents, directory):
    site = Installation(directory)
    site.install(LAST)
    (directory / "empty").mkdir()
    (directory / "out").mkdir()
    (directory / "out/1").write_text("earlier\n")
    (directory / "input").write_text("submitted\n")
    nodes = scene.start(agents, directory, **dict.fromkeys(("near", "busy", "far"), (LAST, scene.GPU_BOX)))
    near, busy, far = nodes
    # The queue meets the far node only after the upgrade, so it then imports what it needs for ssh, and talks to a
    # runner of today. The other nodes keep the runners and the keepers of the last release.
    far.call("cordon")
    wait_until(lambda: near.rows()["far"]["schedulable"] == "cordoned", "the cordon")

    def started():
        return sorted(map(int, words_in(directory / "ran")))

    def workers():
        rows = near.call("workers", {"name": "web"})["workers"]
        return {(row["node"], row["claim_id"], row["handle"]) for row in rows if row["state"] == "ready"}

    def supervise(name):
        line = [*site.command, "--socket", near.socket, "supervise", *SERVICE, "--", "sh", "-c", SERVER, "{port}"]
        with (directory / name).open("w") as log:
            process = stack.enter_context(subprocess.Popen(line, env=site.variables, cwd=directory, stdout=log))
        stack.callback(process.kill)
        wait_until(lambda: (directory / name).read_text().count("is ready") >= 2, f"two workers in {name}")
        return process

    def assert_same_workers_serve():
        wait_until(lambda: workers() == first_workers, "the same workers")
        for *_, handle in first_workers:
            with urlopen(f"http://{handle}/", timeout=PATIENCE) as answer:
                assert answer.status == 200

    def assert_pool_serves_from(*hosts):
        wait_until(lambda: {node for node, _ in pool.holders(near)} == {*hosts}, "a balanced pool", 2 * PATIENCE)
        pool.assert_all_keys_are_served()

    def upgrade(agent):
        agent.stop()
        agent.of_release(TODAY).start().ready()
        agent.call("join", {"addresses": [other.address for other in nodes if other is not agent]})
        wait_until(lambda: all(set(each.states().values()) == {"alive"} for each in nodes), "the upgraded node")
        assert_same_workers_serve()
        assert_pool_serves_from("near", "busy")
        pool.restart_member(agent)
        assert_pool_serves_from("near", "busy")

    def finish_a_task_on(node):
        """Lets one task end, and waits until the next has taken its GPU."""
        count = len(started())
        claim = next(each for each in node.call("claims")["claims"] if each["gpus"])
        (directory / f"go{claim['job'].partition('@')[0].partition('_')[2]}").touch()
        wait_until(lambda: len(started()) == count + 1, f"the next task on {node.name}", 2 * PATIENCE)

    with contextlib.ExitStack() as stack:
        stack.callback(kill_all, directory / "home")
        old_supervisor = supervise("old.log")
        first_workers = workers()
        assert {node for node, *_ in first_workers} == {"near", "busy"}
        pool = CountersPool(site, directory, stack)
        for node in nodes:
            pool.restart_member(node)
        pool.add_caller(far)
        plain = site.shoal(near, "submit", "--on", "busy", "--", "sh", "-c", PLAIN_JOB).strip()
        waiting = site.shoal(near, "submit", "--after", plain, "--", "sh", "-c", "echo waiting >>unsent").strip()
        job = site.shoal(near, "submit", *SWEEP, "--", "sh", "-c", TASK, TEST_DIRECTORY=str(directory)).strip()
        (directory / "input").write_text("edited since\n")
        wait_until(lambda: len(started()) == 4, "the first tasks")
        assert_pool_serves_from("near", "busy")

        site.install(TODAY)
        pool.add_caller(far)
        upgrade(busy)
        finish_a_task_on(busy)
        upgrade(near)
        finish_a_task_on(near)
        upgrade(far)
        far.call("uncordon")
        wait_until(lambda: len(started()) == 8, "tasks on the far node", 2 * PATIENCE)

        # The first job command replaces the queue. A supervisor of today then takes the workers over.
        gather = ("--send", "input", "--fetch", "total", "--", "sh", "-c", "cat out/* input >total")
        later = site.shoal(near, "submit", "--after", job, *gather).strip()
        wait_until(lambda: site.queue_release(near) == __version__, "the new queue")
        old_supervisor.terminate()
        old_supervisor.wait(PATIENCE)
        supervise("new.log")
        (directory / "go").touch()
        site.shoal(near, "wait", "--job", f"{later},{waiting}")

        assert started() == [*TASKS]
        tasks = json.loads(site.shoal(near, "jobs", job, "-o", "json"))["jobs"]
        assert {(task["state"], task["attempt"]) for task in tasks} == {("done", 1)}
        assert {task["node"] for task in tasks} == {"near", "busy", "far"}
        for task in TASKS[0], TASKS[-1]:
            assert f"end of {task}\n" in site.shoal(near, "logs", f"{job}_{task}")

        results = {str(task): "submitted\n" for task in TASKS} | {"1": "earlier\nsubmitted\n"}
        assert {file.name: file.read_text() for file in (directory / "out").iterdir()} == results
        assert (directory / "total").read_text() == f"earlier\n{'submitted\n' * len(TASKS)}edited since\n"
        assert words_in(directory / "unsent") == ["plain", "waiting"]
        assert_pool_serves_from("near", "busy", "far")
        pool.assert_no_write_was_lost()

        # An update compares the command's digest with the workers', and replaces them if it differs.
        line = [*site.command, "--socket", near.socket, "supervise", *SERVICE, "--update", "--", "sh", "-c", SERVER]
        update = subprocess.Popen([*line, "{port}"], env=site.variables, cwd=directory, stderr=subprocess.PIPE)
        stack.callback(stack.enter_context(update).kill)
        assert b"the command is unchanged" in update.stderr.readline()
        assert_same_workers_serve()
        assert sorted(words_in(directory / "served")) == ["busy", "near"]
        worker_claims = {claim_id for _, claim_id, _ in first_workers}

        def claims_without_a_slot():
            claims = {each["claim_id"] for each in near.call("claims", {"all": True})["claims"]}
            return claims - {claim_id for _, claim_id in pool.holders(near)}

        wait_until(lambda: claims_without_a_slot() == worker_claims, "the release of the tasks' claims")

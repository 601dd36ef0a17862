"""`shoal supervise` and Python's `supervise`, on two nodes of one machine. `tests/system/queue` has the faults."""

import json
import signal
import sys
import threading
import time
import urllib.request
from functools import partial

import psutil
import pytest
from shoal.agent import Client, Job, submit, supervise
from shoal.agent.cli import main
from shoal.agent.errors import AgentClosed, BadArgument, BadRequirement, DeadlinePassed, Refused, UpdateFailed
from shoal.agent.integrations.adoption import reserved
from shoal.agent.supervision import loop

from tests.deadlines import PATIENCE

SERVER = [sys.executable, "-Sm", "http.server", "--bind", "127.0.0.1", "{port}"]


@pytest.fixture
def client(lab, monkeypatch):
    for name in ("SHOAL_API_SOCKET", "SHOAL_SSH", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, lab.variables[name])
    monkeypatch.chdir(lab.directory)
    with Client() as client:
        yield client
    lab.clean()
    lab.run("--all", command="cancel")


def started(lab, line, *command):
    return lab.start(*line.split(), "--", *command, command="supervise", text=True)


def read_until(stream, words):
    lines = []
    for line in stream:
        lines.append(line)
        if words in line:
            return line
    pytest.fail(f"it never said {words!r}: {lines}")


def ready(client):
    return sorted(worker.node for worker in client.workers("web") if worker.state == "ready")


def waiting_jobs(lab):
    return [
        job["id"] for job in json.loads(lab.run("-o", "json", command="jobs")[1])["jobs"] if job["state"] == "waiting"
    ]


def test_command_of_a_running_service_is_not_refused_for_a_comma_beside_an_alternative(lab, client, eventually):
    require = "a,b|node.name=home"
    with supervise("web", count=1, command=SERVER, require=require):
        eventually(lambda: ready(client) == ["home"], "the worker")
        started(lab, f"web --count 1 --require {require}", *SERVER)
        eventually(lambda: len(client.workers("web").supervisors) == 2, "the second supervisor")


def test_supervise_replaces_lost_workers_and_stops_them_when_the_count_is_set_to_0(lab, client, eventually):
    process = started(lab, "--count 2 web --gpus 1 --on home --on away", *SERVER)
    eventually(lambda: ready(client) == ["away", "home"], "a worker on each node")
    process.send_signal(signal.SIGHUP)  # its output is no terminal, so it goes on
    assert b"shoal supervise web --count 0" in lab.run("web", command="cancel")[2]
    first = client.workers("web")[0]
    client.cancel(first.claim_id)
    read_until(process.stdout, f"{first.instance} on {first.node} has ended")
    eventually(lambda: ready(client) == ["away", "home"], "the replacement")

    process.send_signal(signal.SIGINT)
    assert "to end them: shoal supervise web --count 0\n" in process.communicate(timeout=30)[1]
    assert process.returncode == 130
    for worker in client.workers("web"):
        urllib.request.urlopen(f"http://{worker.handle}/").close()
    assert b"did you mean web?" in lab.run("wbe", "--count", "0", command="supervise")[1]
    lab.run("web", "--count", "0", "--on", "away", command="supervise")
    eventually(lambda: ready(client) == ["home"], "the end of one worker")
    code, out, _ = lab.run("web", "--count", "0", command="supervise")
    assert (code, out.count(b"the count is 0"), client.workers("web")) == (0, 1, ())


def test_supervisor_gives_advice_when_the_server_listens_on_an_unexpected_port(lab, client):
    # The first free port that is neither shoal's nor ephemeral.
    server = """
import contextlib, socket, time
for port in range(30000, 32000):
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
        time.sleep(300)
"""
    process = started(lab, "web --count 1", sys.executable, "-Sc", server)
    advice = read_until(process.stderr, "listens on port 3")
    assert "give it its port as {port}" in advice
    assert "or add --port 3" in advice
    code, out, err = lab.run("--name", "web", command="cancel")
    assert (code, b"cancelled" in out, b"the supervisor of web starts its workers again" in err) == (0, True, True)
    process.send_signal(signal.SIGINT)
    process.wait(30)


@pytest.mark.parametrize("with_queue", [False, pytest.param(True, marks=pytest.mark.big)])
def test_queued_worker_start_is_cancelled_when_its_supervisor_is_killed(lab, client, eventually, with_queue):
    with client.reserve_group(2, gpus=2):
        eventually(lambda: not client.find(gpus=1), "a full cluster")
        process = started(lab, "web --count 2 --gpus 1", *SERVER)
        assert "the nodes that fit are busy" in read_until(process.stderr, "warning: web: has room for only 0 of 2")
        (job,) = eventually(lambda: waiting_jobs(lab), "the start in line")
        if with_queue:  # as at a reboot
            process.send_signal(signal.SIGSTOP)
            for other in psutil.process_iter(["cmdline"]):
                if {"--run-queue", str(lab.home.socket)} <= set(other.info["cmdline"] or ()):
                    other.kill()
        process.kill()
        assert not Job(job).wait(30)
    assert [(task["state"], task["attempt"]) for task in Job(job).tasks()] == [("cancelled", 0)]


def test_supervisor_reports_the_exit_code_and_log_of_a_failing_command(lab, client, eventually):
    process = started(lab, "web --count 1 -o json", "sh", "-c", "echo no model; exit 3")
    job = json.loads(read_until(process.stdout, "exit code 3; see shoal logs"))["text"].split()[-1]
    assert "no model" in Job(job).log()
    shown = eventually(lambda: client.call("services")["services"][0]["failure"]).split()[-1]
    assert shown.endswith("@home")
    assert "no model" in Job(shown).log()


def test_supervisor_advises_wait_when_a_script_leaves_its_server_in_the_background(lab):
    process = started(lab, "web --count 1 -o json", "sh", "-c", "nohup sleep 300 &")
    assert "end the script with `wait`; see shoal logs" in read_until(process.stdout, "left behind")


def test_supervisor_with_submit_as_start_function_waits_for_a_busy_node(client, eventually):
    lines = []
    with supervise("web", count=2, start=partial(submit, SERVER), gpus=2, report=lines.append) as supervisor:
        with client.reserve(gpus=1):
            eventually(lambda: any("waits in line" in line for line in lines), "a start in line")
            with pytest.raises(DeadlinePassed, match="of 2 workers of web are ready after 0 s"):
                supervisor.wait(0)
        assert sorted(worker.node for worker in supervisor.wait(60)) == ["away", "home"]
    with pytest.raises(AgentClosed):
        supervisor.wait()
    assert ready(client) == ["away", "home"]


@pytest.mark.long
def test_python_supervise_updates_and_restarts_workers_and_abandons_a_broken_update(client):
    def served(**how):
        with supervise("web", count=1, node="away", cpus=0.1, report=print, **how) as supervisor:
            (worker,) = supervisor.wait(120)
        return worker.instance, worker.labels["shoal.revision"], worker.labels.get("model")

    first = served(command=SERVER, labels={"model": "a"})
    assert served(command=SERVER, labels={"model": "b"}) == first
    with pytest.raises(UpdateFailed, match="no such model"):
        served(command=["sh", "-c", "echo no such model; exit 3"], update=True)
    assert [each.instance for each in client.workers("web") if each.state == "ready"] == [first[0]]
    restarted = served(start=partial(submit, SERVER, labels={"model": "a"}), restart=True)
    assert (restarted[1] > first[1], restarted[2]) == (True, "a")
    assert served(start=lambda **how: submit(SERVER, **how), version=2, update=True)[1:] == (restarted[1] + 1, None)


@pytest.mark.long
def test_waiting_job_cannot_take_a_workers_gpus_during_a_successful_or_failed_update(client, eventually):
    def kept(**how):
        return supervise("web", count=1, node="away", gpus=2, report=print, **how)

    with kept(command=SERVER) as first:
        first.wait(60)
        job = submit(["sleep", "600"], node="away", gpus=2)
        with kept(command=[*SERVER, "--directory", "."], update=True) as second:
            (updated,) = second.wait(120)
            with pytest.raises(UpdateFailed), kept(command=["sh", "-c", "sleep 1; exit 3"], update=True) as broken:
                broken.wait(120)
            eventually(lambda: ready(client) == ["away"], "the worker of the earlier line")
            (restored,) = client.workers("web")
            assert restored.instance != updated.instance
            assert restored.labels["shoal.digest"] == updated.labels["shoal.digest"]
            assert [task["state"] for task in job.tasks()] == ["waiting"]

    # A count of 0 frees the room at once. To the node, a cancel of so young a worker's job looks like a failed update.
    job.cancel()
    with supervise("web", count=0):
        eventually(lambda: not client.call("claims", {"node": "away"})["claims"], "the worker's end")
    with client.reserve(node="away", gpus=2) as claim:
        assert len(claim.gpus) == 2


def test_pending_worker_stop_is_sent_before_the_supervise_block_exits(client, monkeypatch, eventually):
    def slowly(*arguments, stop_worker=loop.stop_worker):
        is_ordered.set()
        time.sleep(0.5)
        return stop_worker(*arguments)

    is_ordered = threading.Event()
    monkeypatch.setattr(loop, "stop_worker", slowly)
    with supervise("web", count=2, command=SERVER) as supervisor:
        supervisor.wait(60)
    with supervise("web", count=1, command=SERVER):
        assert is_ordered.wait(60)
    eventually(lambda: len(ready(client)) == 1, "the end of the surplus")


def test_queued_actor_start_leaves_the_wait_queue_when_its_supervisor_exits(client, eventually):
    def start(publish, **wanted):
        with reserved(None, "troupe", None, wanted, publish):
            pytest.fail("no GPU is free")

    with client.published("troupe", "main", "here"), client.reserve_group(2, gpus=2):
        eventually(lambda: not client.find(gpus=1), "a full cluster")
        with supervise("web", count=1, start=start, gpus=1, report=print):
            eventually(lambda: client.claims(all=True).waiters, "the start in line")
        eventually(lambda: not client.claims(all=True).waiters, "its end")


def test_supervisor_with_a_custom_start_function_counts_only_workers_with_a_claim(lab, client):
    sockets, is_over = {"home": lab.home.socket, "away": lab.away.socket}, threading.Event()

    def start(publish, node, require, **amounts):
        with (
            Client(sockets[node]) as there,
            there.reserve(node=node, require=require, **amounts) as claim,
            there.published(publish, claim.claim_id, "here", claim_id=claim.claim_id),
        ):
            is_over.wait()

    lines = []
    how = {"start": start, "cpus": 1, "require": "node.name=away", "report": lines.append}
    try:
        with client.published("web", "stray", "there"), supervise("web", count=2, **how) as supervisor:
            assert [worker.node for worker in supervisor.wait(60)] == ["away", "away"]
            with supervise("web", count=3, **how) as standby:
                assert len(standby.wait(60)) == 2
            assert any("warning: stands by: the supervisor on home acts, and its count of 2" in each for each in lines)
            with pytest.raises(Refused, match="a supervisor of web runs on home"), supervise("web", count=0):
                pass
    finally:
        is_over.set()


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--count 1 -- true", "need a NAME"),
        ("web -- true", "--count"),
        ("web --count 1", "no command was given"),
        ("web --count 1 --gpus 1 --", "--port {port}"),
        ("web --count -1 -- true", "from 0 to 1000"),
        ("web --count 1.5 -- true", "from 0 to 1000"),
        ("my/web --count 1 -- true", "letters, digits"),
        ("web --count 1 --array 0-3 -- true", "takes no --array"),
        ("web --count 1 --copies=2 -- true", "takes no --copies"),
        ("web --count 1 --retries 2 -- true", "always replaced"),
        ("web --count 1 --after 1 -- true", "takes no --after"),
        ("web --count 1 --log {nod} -- true", "{nod}"),
        ("web --count 1 --require gpu_count>> -- true", "column"),
        ("web --count 1 --require gpu_nvdia -- true", "gpu_nvidia"),
        ("web -n 2 -- true", "write --count N"),
        ("-n2 web -- true", "write --count N"),
        ("web true --count 1", "before the command"),
        ("web --count 1 --on hoem -- true --update", "gets --update as its argument"),
        ("web --restart", "the whole line"),
        ("web --count 0 --install", "--uninstall --count 0"),
        ("web --count 0 --require gpu_nvidia", "--on or --avoid"),
        ("web --count 1 --install --uninstall -- true", "not allowed with"),
        ("web --uninstall --on away", "run it on that node"),
        ("web --count 1 --on home --avoid away,home -- true", "both chosen and avoided"),
        ("web --count 1 --on hoem -- true", "home"),
        ("web --count 1 --require a,b|c -- true", "write a, (b|c), or (a,b) | c"),
    ],
)
def test_invalid_supervise_command_line_is_refused_before_anything_starts(client, capfd, line, words):
    try:
        code = main(["supervise", *line.split()])
    except SystemExit as refusal:
        code = refusal.code
    assert code in (2, 3)
    assert words in capfd.readouterr().err
    assert client.workers("web").supervisors == ()


@pytest.mark.parametrize(
    ("wrong", "error", "words"),
    [
        ({"gpus": -1}, BadArgument, "gpus"),
        ({"require": "ram_mb>"}, BadRequirement, None),
    ],
)
def test_python_supervise_raises_on_an_invalid_gpu_count_or_requirement(client, wrong, error, words):
    with pytest.raises(error, match=words), supervise(**{"name": "web", "count": 1, "start": dict} | wrong):
        pass


def test_logs_follow_and_workers_watch_continue_across_a_worker_replacement(lab, client, eventually):
    watching = lab.start("--watch", "web", command="workers", text=True)
    read_until(watching.stdout, "no workers")
    with supervise("web", command=["sh", "-c", 'echo "I am $SHOAL_CLAIM"; exec "$@"', "-", *SERVER], count=2) as web:
        first, second = web.wait(60)
        read_until(watching.stdout, "2/2")
        code, out, _ = lab.run("web", command="logs")
        assert (code, out.count(b"==> "), out.count(b"I am ")) == (0, 2, 2)
        following = lab.start("web", "--follow", command="logs", text=True)
        assert {read_until(following.stdout, "I am").split()[-1] for _ in "12"} == {first.claim_id, second.claim_id}
        client.cancel(first.claim_id)
        assert read_until(following.stdout, "I am").split()[-1] not in (first.claim_id, second.claim_id)
    read_until(watching.stdout, "no supervisor")
    assert b"did you mean web?" in lab.run("wbe", command="logs")[2]
    lab.run("web", "--count", "0", command="supervise")
    eventually(lambda: following.poll() == 0, "the end of --follow")


def test_logs_of_a_service_without_workers_shows_the_last_failed_job(lab, client, eventually):
    with supervise("broken", command=["sh", "-c", "echo no such model; exit 7"], count=1):
        eventually(lambda: b"last failure" in lab.run("broken", command="workers")[1], "a failure")
    eventually(lambda: b"no job of broken runs" in lab.run("broken", command="logs")[2], "the end of all tries")
    assert lab.run("broken", command="logs")[:2] == (0, b"no such model\n")
    with client.published("own", "w", "h:1"):
        assert b"no submitted jobs" in lab.run("own", command="logs")[2]


@pytest.mark.long
def test_stop_first_starts_the_replacement_only_after_the_old_worker_has_saved(lab, client, eventually):
    script = 'echo load >>"$0"; trap \'sleep 2; echo save >>"$0"; exit\' TERM; "$@" & wait'
    journal = lab.directory / "journal"
    process = started(lab, "web --count 1 --gpus 1 --stop-first", "sh", "-c", script, str(journal), *SERVER)
    eventually(lambda: ready(client), "the first worker")
    client.cancel(client.workers("web")[0].claim_id)
    eventually(lambda: len(journal.read_text().split()) == 3, "the successor")
    process.terminate()
    assert "waits for the claim" in process.communicate()[0]
    assert journal.read_text().split() == ["load", "save", "load"]


def stderr_of_start(lab, line, *command):
    process = started(lab, line, *command)
    read_until(process.stdout, "keeps 1 worker")
    process.terminate()
    return process.communicate(timeout=PATIENCE)[1]


def test_update_that_would_replace_no_worker_suggests_the_restart_flag(lab, client):
    with supervise("web", count=1, command=SERVER) as supervisor:
        supervisor.wait(PATIENCE)
    assert "use --restart" in stderr_of_start(lab, "web --count 1 --update --cwd /", *SERVER)
    assert "use --restart" not in stderr_of_start(lab, "web --count 1 --update --health /", *SERVER)


def test_supervisor_warns_that_a_server_without_a_model_argument_gets_no_gpu(lab, client):
    router = "./llama-server", "--models-dir", "models"
    assert "llama-server gets no GPU" in stderr_of_start(lab, "a --count 1", *router)
    (lab.directory / "speech.sh").write_text("echo no llama-server here\n./transformers serve\n")
    assert "transformers serve gets no GPU" in stderr_of_start(lab, "b --count 1", "sh", "speech.sh")
    assert "no GPU" not in stderr_of_start(lab, "c --count 1 --gpus 0", *router)

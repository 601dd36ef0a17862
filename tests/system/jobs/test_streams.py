"""A real llama-server, which drops its requests at SIGTERM, finishes them through each kind of planned end."""

import contextlib
import http.client
import json
import threading
import time

import psutil
import pytest
import tiny_model

pytestmark = [pytest.mark.big, pytest.mark.needs("llama-server")]

TOKENS, CALLERS = 1500, 3
# Longer than the pause that any stream is granted.
SLOW_SECONDS = 20


@contextlib.contextmanager
def slowed(server):
    """Lets a server run for only moments, so that the tiny model is as slow as a real one."""
    is_over = threading.Event()

    def brake():
        with contextlib.suppress(psutil.NoSuchProcess):
            while not is_over.wait(0.005):
                server.suspend()
                is_over.wait(1)
                server.resume()

    (thread := threading.Thread(target=brake)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def server_of(worker):
    port = worker["handle"].rpartition(":")[2]
    found = psutil.process_iter(["name", "environ"])
    wanted = {"SHOAL_CLAIM": worker["claim_id"], "SHOAL_PORT": port}.items()
    return next(
        each for each in found if each.info["name"] == "llama-server" and wanted <= (each.info["environ"] or {}).items()
    )


def ask(worker, *, stream):
    connection = http.client.HTTPConnection(worker["handle"], timeout=120)
    connection.request("POST", "/completion", json.dumps({"prompt": "hi", "n_predict": TOKENS, "stream": stream}))
    return connection


@pytest.mark.parametrize("end", ["drain", "cancel", "lower count"])
def test_running_and_queued_llama_server_requests_finish_on_drain_cancel_or_scale_down(make_lab, eventually, end):
    with make_lab() as lab, contextlib.ExitStack() as stack:
        model = str(tiny_model.write(lab.directory / "tiny.gguf"))
        command = ["llama-server", "-m", model, "--threads", "1", "--parallel", "1", "--port", "{port}"]

        def supervise(count):
            return lab.start("chat", "--count", str(count), "--health", "/health", "--", *command, command="supervise")

        def listed():
            return {row["claim_id"]: row for row in lab.home.call("workers")["workers"]}

        supervisor = supervise(2)
        eventually(lambda: [row["state"] for row in listed().values()] == ["ready"] * 2, "two workers")
        workers, callers = listed(), []
        servers = {claim: server_of(row) for claim, row in workers.items()}
        with contextlib.ExitStack() as brakes:
            for claim, row in workers.items():
                brakes.enter_context(slowed(servers[claim]))
                callers += [stack.enter_context(contextlib.closing(ask(row, stream=n != 1))) for n in range(CALLERS)]
            if end == "drain":
                lab.away.call("drain")
            elif end == "cancel":
                lab.home.call("cancel", {"claim_id": next(iter(workers))})
            else:
                supervisor.terminate()
                supervisor.wait(45)
                supervisor = supervise(1)
            (ended,) = eventually(lambda: workers.keys() - listed().keys(), "a withdrawal")
            time.sleep(SLOW_SECONDS)
            assert servers[ended].is_running()
        assert [each.getresponse().read().count(b" hello") for each in callers] == [TOKENS] * len(callers)
        eventually(lambda: not servers[ended].is_running(), "the end, although the callers keep their connections")
        supervisor.terminate()
        supervisor.wait(45)
        lab.run("chat", "--count", "0", command="supervise")
        eventually(lambda: not lab.claims(), "the end of all workers")

"""A request without `wait` right after its user has cancelled a worker."""

import json
import math

import pytest
import trio
from shoal.agent import Client, NotReserved
from shoal.agent.reserving import cancelled_workers


@pytest.fixture(autouse=True)
def _long_patience(monkeypatch):
    """A request that waits in vain then fails its test, and a loaded machine does not."""
    monkeypatch.setattr(cancelled_workers, "STOP_WAIT_SECONDS", 600)
    for module in ("reserving.coordinator", "api.calls.claims"):
        monkeypatch.setattr(f"shoal.agent.{module}.REQUEST_TIMEOUT_SECONDS", 600)


async def cancelled_worker(lab, claim_id, seconds, task_status):
    """Holds a GPU of box for desk, is cancelled there, and exits after `seconds`."""
    async with lab["desk"].reserve(node="box", claim_id=claim_id, gpus=1, grace=600):
        with lab["box"].published("model", claim_id, "h:1", claim_id=claim_id):
            await lab["desk"].cancel(claim_id)
        task_status.started()
        await trio.sleep(seconds)


@pytest.mark.parametrize("kind", ["claim", "same id", "hold", "reserve", "group"])
async def test_request_without_wait_is_granted_once_the_cancelled_workers_have_stopped(open_lab, kind):
    async with open_lab(desk=0, box=2) as lab, trio.open_nursery() as nursery:
        shoal = lab["desk"]
        await nursery.start(cancelled_worker, lab, "one", 0.2)
        await nursery.start(cancelled_worker, lab, "two", 0.5)
        if kind == "claim":
            assert (await shoal.claim("next", node="box", gpus=[0, 1])).granted
        elif kind == "same id":
            assert (await shoal.claim("two", node="box", cpus=1)).granted
        elif kind == "group":
            async with shoal.reserve_group(2, claim_id="next", gpus=1):
                assert lab.held() == {"box": ["next.0", "next.1"]}
        else:
            async with getattr(shoal, kind)(claim_id="next", node="box" if kind == "hold" else None, gpus=2):
                assert lab.held() == {"box": ["next"]}


async def test_request_is_refused_at_once_if_the_stopping_worker_would_not_free_enough(open_lab):
    async with open_lab(desk=0, box=2) as lab, trio.open_nursery() as nursery:
        await lab["box"].claim("stays", gpus=[0])
        await nursery.start(cancelled_worker, lab, "one", math.inf)
        for wanted in ({"gpus": 2}, {"gpus": [0]}, {"cpus": 99}, {"gpus": 1, "require": "os=plan9"}):
            assert not (await lab["desk"].claim("next", node="box", **wanted)).granted
        for block in (lab["desk"].reserve(gpus=2), lab["desk"].reserve_group(2, gpus=1)):
            with pytest.raises(NotReserved):
                await block.__aenter__()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("copies", [1, 2])
async def test_refusal_suggests_wait_when_a_cancelled_worker_stops_too_slowly(open_lab, monkeypatch, copies):
    monkeypatch.setattr(cancelled_workers, "STOP_WAIT_SECONDS", 1)
    async with open_lab(desk=0, box=copies) as lab, trio.open_nursery() as nursery:
        await nursery.start(cancelled_worker, lab, "one", math.inf)
        with pytest.raises(NotReserved, match=r"is stopping.*`wait`"):
            await lab["desk"].reserve_group(copies, gpus=1).__aenter__()
        assert "`wait`" in (await lab["desk"].claim("next", node="box", gpus=copies)).reason
        nursery.cancel_scope.cancel()


async def test_hold_is_refused_before_a_short_client_timeout_while_a_worker_is_stopping(open_lab):
    def refusal():
        with Client(lab["desk"].socket_path, timeout=1.5) as hasty, pytest.raises(NotReserved) as refused:
            hasty.hold("next", node="box", gpus=1).__enter__()
        return str(refused.value)

    async with open_lab(desk=0, box=1) as lab, trio.open_nursery() as nursery:
        await nursery.start(cancelled_worker, lab, "one", math.inf)
        assert "is stopping" in await trio.to_thread.run_sync(refusal)
        nursery.cancel_scope.cancel()


async def test_callers_that_time_out_or_disconnect_get_no_grant(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        async with trio.open_nursery() as nursery:
            await nursery.start(cancelled_worker, lab, "one", math.inf)
            asked = {"claim_id": "next", "node": "box", "gpus": 1}
            async with await trio.open_unix_socket(lab.folder / "desk.http.sock") as http:
                head = f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(json.dumps(asked))}"
                await http.send_all(f"POST /v1/claim HTTP/1.1\r\n{head}\r\n\r\n{json.dumps(asked)}".encode())
                await lab.until(lambda: lab.books("box").outcomes.counts["denied"])
            with Client(lab["desk"].socket_path, timeout=2) as hasty:
                assert "is stopping" in (await trio.to_thread.run_sync(hasty.call, "claim", asked))["reason"]
            nursery.cancel_scope.cancel()
        await trio.sleep(0.4)
        assert lab.held() == {}

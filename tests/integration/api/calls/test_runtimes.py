import pytest
import trio
from shoal.agent.node.runtime_section import RuntimesPayload

from tests.deadlines import PATIENCE


@pytest.fixture
def ray():
    return {"runtime": "ray", "instance": "1", "handle": "10.0.0.7:6379", "actors": ["Resizer"], "slots": 4}


async def test_published_runtime_is_withdrawn_when_its_connection_closes(connect, backend, ray):
    async with connect() as wire:
        await wire.send({"id": 77, "call": "publish_runtime", "args": ray})
        said = await wire.receive()
        assert (said["more"], said["ok"]["published"], said["ok"]["generation"]) == (True, True, 1)
        (held,) = RuntimesPayload.decode(backend.told[-1]).runtimes
        assert (held.name, held.handle, held.actors, held.slots) == ("ray", "10.0.0.7:6379", ("Resizer",), 4)
        assert (await wire.ask("publish_runtime", ray))["err"]["kind"] == "refused"
    with trio.fail_after(PATIENCE):
        while backend.runtimes.ready_runtimes:  # noqa: ASYNC110 - the agent notices the end of a connection by itself
            await trio.sleep(0.01)
    assert RuntimesPayload.decode(backend.told[-1]).runtimes == ()


@pytest.mark.parametrize(
    "wrong",
    [
        {"runtime": "bad name"}, {"handle": "\x1b[0m"}, {"handle": ""}, {"actors": ["a/b"]}, {"slots": -1},
        {"labels": {"x": 1.5}}, {"labels": {str(n): 1 for n in range(40)}}, {"roles": "worker"}, {"port": 1},
    ],
)  # fmt: skip
async def test_publish_runtime_error_names_the_invalid_argument(connect, ray, wrong):
    async with connect() as wire:
        error = (await wire.ask("publish_runtime", {**ray, **wrong}))["err"]
        (name,) = wrong
        assert error["kind"] == "bad-argument"
        assert name in error["msg"]

import pytest


@pytest.fixture
def answer(connect):
    """Returns an async function that makes one API call on a new connection, and returns the result or the error."""

    async def answer(call, **args):
        async with connect() as wire:
            reply = await wire.ask(call, args)
            return reply.get("ok", reply.get("err"))

    return answer

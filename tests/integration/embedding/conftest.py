import contextlib

import pytest
import trio
from shoal.agent.client.client import Client
from shoal.agent.config.config import Config
from shoal.agent.embedding.embed import open_agent
from shoal.gossip.values.address import address_text

from tests.deadlines import PATIENCE

GPUS = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24564, "ram_mb": 32768}


async def poll_until(predicate):
    """Polls until the function `predicate` returns true, and fails after a timeout."""
    with trio.fail_after(PATIENCE):
        while not predicate():  # noqa: ASYNC110 - the agent has no event to wait on
            await trio.sleep(0.05)


@pytest.fixture
def pair(tmp_path):
    """Returns a function that runs a cluster of two agents for `async with`. The second agent has two GPUs."""

    def build_config(name, is_encrypted, **sections):
        gossip = {"bind": "127.0.0.1:0", "profile": "local", **sections.pop("gossip", {})}
        if is_encrypted:
            gossip["key_file"] = str(tmp_path / "key")
        return Config.of(
            {
                "node": {"name": name, "state_dir": str(tmp_path / name), "leave_on_stop": False},
                "gossip": gossip,
                "api": {"socket": str(tmp_path / f"{name}.sock"), "group": "no-such-group", **sections.pop("api", {})},
                "detect": {"enabled": False},
                **sections,
            }
        )

    @contextlib.asynccontextmanager
    async def pair(*, sealed=False, api=None):
        """Starts two agents, waits until they know each other, and yields (call_with_client, first, second).

        `sealed=True` encrypts the gossip, and `api` adds to the second agent's `[api]` settings.
        """
        (tmp_path / "key").write_text("c2hvYWwgdGVzdHMgdXNlIHRoaXMga2V5IG9mIDMyIGI=\n")
        (tmp_path / "key").chmod(0o600)
        second_config = build_config("two", sealed, labels=GPUS, api=api or {})
        async with open_agent(second_config) as second:
            first_config = build_config("one", sealed, gossip={"seeds": [address_text(second.address)]})
            async with open_agent(first_config) as first:
                await poll_until(lambda: len(first.view) == len(second.view) == 2)
                await poll_until(lambda: all(record.capabilities and record.vitals for record in first.view))

                async def call_with_client(function, socket=first_config.api.socket):
                    """Runs `function(client)` in a thread with a blocking client, by default of the first agent."""

                    def connect_and_call():
                        with Client(socket) as client:
                            return function(client)

                    with trio.fail_after(PATIENCE):
                        return await trio.to_thread.run_sync(connect_and_call)

                yield call_with_client, first, second

    return pair

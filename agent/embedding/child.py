"""The child of `AgentProcess`: an embedded agent that has a process to itself.

Standard input is a socket to the host. The settings come by it, one line of JSON answers with null or an error, and its
end stops the agent.
"""

import contextlib
import json
import os
import pickle
import shutil
import signal
import sys

import trio

from ..config.config import Config
from ..daemon.process import own_the_process
from ..errors import ShoalError
from .embed import open_as
from .embedded import EmbeddedAgent


def main() -> None:
    os.set_blocking(sys.stdin.fileno(), True)
    config, folder = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the parent
    own_the_process(config)
    try:
        trio.run(_run, config)
    finally:
        if folder:  # a host that was killed cannot remove it
            shutil.rmtree(folder, ignore_errors=True)


async def _run(config: Config) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_serve, config, nursery.cancel_scope)
            await anext(signals)
            nursery.cancel_scope.cancel()


async def _serve(config: Config, running: trio.CancelScope) -> None:
    try:
        async with open_as(EmbeddedAgent, config, shares_process=False):
            _tell_host(None)
            await trio.lowlevel.wait_readable(sys.stdin)
    except ShoalError as error:
        _tell_host(error.to_wire())
    running.cancel()


def _tell_host(error: object) -> None:
    with contextlib.suppress(OSError):
        os.write(sys.stdin.fileno(), f"{json.dumps(error)}\n".encode())

"""Runs an agent in a child process, so that a program which holds the GIL for seconds cannot stall the agent."""

from __future__ import annotations

import atexit
import contextlib
import os
import time

from ..client import requests
from ..client.client import Client
from ..client.methods.holding import RETRY_SECONDS
from ..config.config import Config, config_or_default
from ..errors import DeadlinePassed, UsageError
from .child_start import start_agent_in_child_process


class ChildAgent(Client):
    """A client connected to the agent in the child process. `AgentProcess.start` returns it."""

    def joined(self, timeout: float = 60.0) -> None:
        """Waits until the agent has joined a cluster. Raises DeadlinePassed after `timeout` seconds.

        If the agent has no seed addresses, the wait lasts until another node joins the agent.
        """
        deadline = time.monotonic() + requests.clamp_timeout_seconds(timeout, float("inf"))
        while not self.status()["joined"]:
            if time.monotonic() >= deadline:
                raise DeadlinePassed(f"the agent has joined no cluster after {timeout:g} s")
            time.sleep(RETRY_SECONDS)


class AgentProcess:
    """Runs an agent in a child process. Use it in a `with` block, or call `start` and `stop`.

    The agent also stops when the program exits or is killed. If the settings name no API socket, the agent creates its
    socket in a private temporary directory.

    Raises (from `start`, and on entering the block):
        ShoalError: the agent could not start.
    """

    def __init__(self, config: Config | None = None) -> None:
        self._config = config
        self._pid: int | None = None
        self._undo = contextlib.ExitStack()

    def __enter__(self) -> ChildAgent:
        return self.start()

    def __exit__(self, *_exception: object) -> None:
        self.stop()

    def start(self) -> ChildAgent:
        """Starts the agent, waits until it is ready, and returns a client connected to it.

        Raises:
            UsageError: `start` was already called on this object.
            ShoalError: the agent could not start.
        """
        if self._pid is not None:
            raise UsageError("this agent was started already", hint="create a new AgentProcess")
        config = config_or_default(self._config)
        self._pid = os.getpid()
        with contextlib.ExitStack() as undo:
            client = undo.enter_context(ChildAgent(start_agent_in_child_process(config, undo)))
            self._undo = undo.pop_all()
        atexit.register(self.stop)
        return client

    def stop(self) -> None:
        """Makes the agent leave the cluster, and waits for its process to exit.

        The process is killed if it has not exited after 10 seconds. Does nothing in a forked child, or when called
        again.
        """
        if self._pid == os.getpid():
            atexit.unregister(self.stop)
            self._undo.close()

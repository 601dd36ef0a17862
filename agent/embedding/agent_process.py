"""Runs an agent as a child process, for a program that holds the GIL for seconds. `child` is the other side.

The child is a new interpreter. A fork would copy the program's memory and the locks of its threads, and
`multiprocessing` would import its main module again.
"""

from __future__ import annotations

import atexit
import contextlib
import io
import json
import os
import pickle
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from types import MappingProxyType

import attrs

from .. import forks
from ..client import requests
from ..client.client import Client
from ..client.methods.holding import RETRY_SECONDS
from ..config.config import Config, config_or_default
from ..errors import DeadlinePassed, ShoalError, UsageError, from_wire

# Limit in seconds for the child to end before it is killed. Leaving takes up to 4 s.
_STOP_SECONDS = 10.0
# Limit in bytes of a temporary directory's path, so that a socket's path below it fits into its 103 bytes.
_LONGEST_TEMPORARY = 60
# The child gets the host's module path, which the program may have changed to find shoal.
_PROGRAM = "import sys; sys.path[:] = sys.argv[1:]; from shoal.agent.embedding.child import main; main()"


class ChildAgent(Client):
    """The client that `AgentProcess` gives."""

    def joined(self, timeout: float = 60.0) -> None:
        """Waits until the agent has joined a cluster. Raises DeadlinePassed after `timeout` seconds."""
        until = time.monotonic() + requests.seconds(timeout, float("inf"))
        while not self.status()["joined"]:
            if time.monotonic() >= until:
                raise DeadlinePassed(f"the agent has joined no cluster after {timeout:g} s")
            time.sleep(RETRY_SECONDS)


class AgentProcess:
    """Runs an agent in a child process: from `start` to `stop`, for a block, or until the program ends or is killed.

    Without a socket in its settings, the agent has one in a private temporary directory.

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
        """Starts the agent, and returns its client once it answers. May be called only once."""
        if self._pid is not None:
            raise UsageError("this agent was started already", hint="create a new AgentProcess")
        config, self._pid = config_or_default(self._config), os.getpid()
        with contextlib.ExitStack() as undo:
            try:
                path = _start_child(config, undo)
            except OSError as error:
                raise ShoalError(f"cannot start the agent's process: {error}") from error
            client = undo.enter_context(ChildAgent(os.path.abspath(path)))  # noqa: PTH100 - links stay as they are
            self._undo = undo.pop_all()
        atexit.register(self.stop)
        return client

    def stop(self) -> None:
        """Leaves the cluster, and waits for the process. Does nothing in a forked child, or when called again."""
        if self._pid == os.getpid():
            atexit.unregister(self.stop)
            self._undo.close()


def _start_child(config: Config, undo: contextlib.ExitStack) -> str:
    """Returns the path of the agent's socket. `undo` ends the agent."""
    folder = ""
    if not config.api.socket:
        is_short = len(os.fsencode(tempfile.gettempdir())) <= _LONGEST_TEMPORARY
        folder = tempfile.mkdtemp(prefix="shoal-", dir=None if is_short else "/tmp")  # noqa: S108 - mode 0700
        undo.callback(shutil.rmtree, folder, ignore_errors=True)
        config = attrs.evolve(config, api=attrs.evolve(config.api, socket=f"{folder}/api.sock"))
    # The kernel closes the lifeline however this process ends.
    lifeline, far_end = map(forks.guard_socket, socket.socketpair())
    undo.enter_context(lifeline)
    with far_end:
        # In a session of its own, the agent is not hit by a Ctrl-C that the program handles.
        child = subprocess.Popen(  # noqa: S603 - this interpreter
            [sys.executable, "-c", _PROGRAM, *map(str, sys.path)],
            stdin=far_end.fileno(),
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
    undo.callback(_end, child)
    lifeline.settimeout(None)  # the program may have set a default
    answer = b""
    with contextlib.suppress(ConnectionError), lifeline.makefile("rb") as answers:
        lifeline.sendall(_pickled((config, folder)))
        answer = answers.readline()
    if not answer:
        text = f"the agent's process ended with status {child.wait()} before it was ready"
        raise ShoalError(text, hint="its standard error has the cause")
    if (error := json.loads(answer)) is not None:
        raise from_wire(error)
    return config.api.socket


def _pickled(value: object) -> bytes:
    """Pickles read-only maps as dicts, without a global entry in `copyreg`."""
    pickler = pickle.Pickler(written := io.BytesIO())
    pickler.dispatch_table = {MappingProxyType: lambda items: (dict, (dict(items),))}
    pickler.dump(value)
    return written.getvalue()


def _end(child: subprocess.Popen[bytes]) -> None:
    child.terminate()
    try:
        child.wait(_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()

"""An agent that cannot start yet, as the service manager and the operator see it."""

import errno
import signal
import socket

import pytest
import trio
from shoal.agent.daemon.process import create_agent_with_retries
from shoal.agent.daemon.systemd import SystemdNotifier
from shoal.agent.errors import StateUnusable, TryAgain


@pytest.fixture
def manager(tmp_path):
    """Makes the notification socket of a service manager."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.setblocking(False)
        yield sock


def heard(manager):
    told = []
    while True:
        try:
            told.append(manager.recv(4096).decode().splitlines())
        except BlockingIOError:
            return told


def no_disk(_config, _reread):
    raise StateUnusable("/mnt/state", "Input/output error", errno.EIO)


async def test_start_under_systemd_gives_up_within_20_seconds_so_that_boot_is_not_blocked(manager, autojump_clock):
    """A unit that is still starting blocks multi-user.target and apt. systemd restarts it after exit code 75."""
    _send, signals = trio.open_memory_channel(0)
    with pytest.raises(TryAgain, match="Input/output error"):
        await create_agent_with_retries(
            no_disk, None, None, SystemdNotifier({"NOTIFY_SOCKET": manager.getsockname()}), signals
        )
    assert 15 <= trio.current_time() < 20
    told = heard(manager)
    assert told
    assert all(lines[-1].startswith("STATUS=waiting: the state directory") for lines in told)
    assert not any("READY=1" in lines for lines in told), "the agent is never reported as ready"


async def test_start_without_systemd_retries_forever_and_rereads_the_configuration_on_sighup(nursery, autojump_clock):
    send, signals = trio.open_memory_channel(0)

    def make(config, reread):
        return config if config == "corrected" else no_disk(config, reread)

    async def correct():
        await trio.sleep(3600)
        await send.send(signal.SIGHUP)

    nursery.start_soon(correct)
    assert (
        await create_agent_with_retries(make, "wrong", lambda: "corrected", SystemdNotifier({}), signals) == "corrected"
    )
    assert trio.current_time() == 3600

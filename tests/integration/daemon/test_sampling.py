"""Tasks that run on a timer: the vitals sampler and the watchdog."""

import socket

import trio
from shoal.agent.daemon.systemd import SystemdNotifier
from shoal.agent.node.vitals import SAMPLE_SECONDS, sample_periodically


async def test_vitals_are_sampled_at_once_and_then_on_a_timer(nursery, autojump_clock):
    taken = []

    def sample():
        taken.append(trio.current_time())

    nursery.start_soon(sample_periodically, sample, lambda seconds: trio.current_time() + seconds)
    await trio.sleep(3.5 * SAMPLE_SECONDS)
    assert taken == [0.0, 1.0, 2.0, 3.0]
    assert SAMPLE_SECONDS <= 1.0, "the vitals are sent with pings every second"


async def test_the_watchdog_is_pinged_from_the_loop(nursery, tmp_path, autojump_clock):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.setblocking(False)
        nursery.start_soon(
            SystemdNotifier({"NOTIFY_SOCKET": manager.getsockname(), "WATCHDOG_USEC": "10000000"}).run_watchdog
        )
        heard = 0
        for _ in range(3):
            await trio.sleep(4.9)
            assert manager.recv(100) == b"WATCHDOG=1"
            heard += 1
            await trio.sleep(0.1)
        assert heard == 3


async def test_watchdog_task_returns_at_once_when_systemd_has_no_watchdog_configured(autojump_clock):
    await SystemdNotifier({"NOTIFY_SOCKET": "/run/notify"}).run_watchdog()
    await SystemdNotifier({"WATCHDOG_USEC": "10000000"}).run_watchdog()
    assert trio.current_time() == 0

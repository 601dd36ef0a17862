import os
import socket
import threading

import pytest
from shoal.agent.daemon.systemd import SystemdNotifier


@pytest.fixture
def manager(tmp_path):
    """Makes the socket on which a service manager receives notifications."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.settimeout(5)
        yield sock


@pytest.fixture
def environment(manager):
    return {"NOTIFY_SOCKET": manager.getsockname()}


def test_notifier_sends_the_sd_notify_ready_reloading_and_stopping_messages(manager, environment):
    notifier = SystemdNotifier(environment)
    notifier.notify_ready("n1 on 127.0.0.1:7931")
    notifier.notify_reloading(12_345)
    notifier.notify_stopping()
    assert manager.recv(4096) == b"READY=1\nSTATUS=n1 on 127.0.0.1:7931"
    assert manager.recv(4096) == b"RELOADING=1\nMONOTONIC_USEC=12345"
    assert manager.recv(4096) == b"STOPPING=1"


def test_notify_socket_starting_with_an_at_sign_is_used_as_an_abstract_address():
    name = f"shoal-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(f"\0{name}")
        sock.settimeout(5)
        SystemdNotifier({"NOTIFY_SOCKET": f"@{name}"}).notify_stopping()
        assert sock.recv(4096) == b"STOPPING=1"


@pytest.mark.parametrize("address", ["", "/no/such/socket", "@no-such-name-of-ours", "x" * 500, "relative"])
def test_missing_or_invalid_notify_socket_raises_no_error(address):
    SystemdNotifier({"NOTIFY_SOCKET": address}).notify_ready("n1")
    SystemdNotifier({}).notify_stopping()


def test_full_notify_socket_does_not_block_the_agent(manager, environment):
    notifier = SystemdNotifier(environment)
    for _ in range(2000):
        notifier.notify_stopping()


def test_ready_message_is_delivered_even_if_the_notify_socket_is_briefly_full(manager, environment):
    notifier = SystemdNotifier(environment)
    for _ in range(2000):  # more than the queue of the socket holds
        notifier.notify_stopping()
    heard = []

    def hear_all():
        while b"READY=1" not in (heard or [b""])[-1]:
            heard.append(manager.recv(4096))

    listener = threading.Timer(0.05, hear_all)
    listener.start()
    notifier.notify_ready("n1")
    listener.join(5)
    assert heard[-1] == b"READY=1\nSTATUS=n1"


@pytest.mark.parametrize(
    ("variables", "seconds"),
    [
        ({"WATCHDOG_USEC": "30000000"}, 15.0),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": str(os.getpid())}, 15.0),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "1"}, None),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": ""}, None),
        ({"WATCHDOG_USEC": "-5"}, None),
        ({"WATCHDOG_USEC": "soon"}, None),
        ({}, None),
    ],
)
def test_watchdog_ping_interval_is_half_of_watchdog_usec(variables, seconds):
    assert SystemdNotifier({"NOTIFY_SOCKET": "/run/notify", **variables})._watchdog_interval_s == seconds

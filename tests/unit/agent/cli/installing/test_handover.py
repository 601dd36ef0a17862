"""The socket and the processes of an installed proxy. `tests/system/proxy/test_handover.py` sends requests too."""

import contextlib
import os
import select
import signal
import socket
import sys

import pytest
from shoal.agent.cli.installing import handover
from shoal.agent.cli.installing.installed_command import InstalledCommand
from shoal.agent.cli.installing.running import UnitRun
from shoal.agent.errors import AddressInUse

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd runs only on Linux")


@pytest.fixture
def start(machine, monkeypatch, children):
    """Starts a proxy's listener as systemd would. Returns the exit code, and the address that systemd is to keep."""

    def start(host, port, stored=None):
        def unit():
            if stored is not None:
                os.dup2(stored.fileno(), 3)
            os.environ["LISTEN_PID"] = str(os.getpid() if stored else os.getppid())
            run = UnitRun(None, InstalledCommand(token="t"))
            with contextlib.suppress(AddressInUse):
                listener = handover.open_persistent_listener(host, port, is_stored=run.has_stored_socket)
                return 0 if listener.getsockname() == (host, port) else 1
            return AddressInUse.exit_code

        code, kept = children.exit_code(children.forked(unit)), None
        while select.select([manager], [], [], 0)[0]:
            for descriptor in socket.recv_fds(manager, 100, 1)[1]:
                with socket.socket(fileno=descriptor) as listener:
                    kept = listener.getsockname()
        return code, kept

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(machine.root / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", manager.getsockname())
        yield start


@pytest.fixture
def stored():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


def listens(listener):
    return bool(listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))


def test_proxy_stores_a_new_socket_with_systemd_and_reuses_an_already_stored_socket(start, stored):
    port = stored.getsockname()[1]
    assert start("127.0.0.2", port) == start("127.0.0.2", port, stored) == (0, ("127.0.0.2", port))
    assert (start("127.0.0.1", port, stored), listens(stored)) == ((0, None), True)


def test_stored_socket_is_replaced_when_the_proxy_binds_a_wildcard_on_the_same_port(start, stored):
    port = stored.getsockname()[1]
    assert start("0.0.0.0", port, stored) == (0, ("0.0.0.0", port))


def test_a_port_of_another_program_is_refused_and_the_stored_socket_stays(start, stored):
    with socket.create_server(("127.0.0.1", 0)) as other:
        assert start(*other.getsockname()) == start(*other.getsockname(), stored) == (AddressInUse.exit_code, None)
    assert listens(stored)


@pytest.mark.parametrize(("end", "code"), [(0, 0), (5, 5), (-signal.SIGHUP, 129), (-signal.SIGKILL, 137)])
def test_main_process_exits_with_the_exit_code_of_the_proxy_child(children, end, code):
    def unit():
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        handover.fork_and_continue_in_child()
        return end if end >= 0 else signal.raise_signal(-end)

    assert children.exit_code(children.forked(unit)) == code


def test_proxy_child_gets_sigterm_when_the_main_process_is_killed(children, tmp_path):
    def unit():
        handover.fork_and_continue_in_child()
        signal.alarm(10)
        signal.signal(signal.SIGTERM, lambda *_: ((tmp_path / "ends").rename(tmp_path / "is draining"), os._exit(0)))
        (tmp_path / "serves").touch()
        signal.pause()

    main = children.forked(unit)
    children.wait_for((tmp_path / "serves").exists)
    (tmp_path / "ends").touch()  # an earlier signal finds no file to rename
    os.kill(main, signal.SIGKILL)
    children.exit_code(main)
    children.wait_for((tmp_path / "is draining").exists)

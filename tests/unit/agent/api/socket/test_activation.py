"""The agent uses a socket from systemd only when its clients look for it there."""

import os
import socket
from pathlib import Path

import pytest
from shoal.agent.api.socket import activation
from shoal.agent.api.socket.activation import listener_from_systemd_socket, take_systemd_socket
from shoal.agent.errors import BadConfiguration, ShoalError


@pytest.fixture
def path(tmp_path):
    return str(tmp_path / "api.sock")


@pytest.fixture
def given(monkeypatch):
    """Passes a descriptor as systemd does, but not as number 3, which the test runner uses."""

    def given(descriptor, **changed):
        monkeypatch.setattr(activation, "_FIRST_PASSED_FD", os.dup(descriptor))
        return {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": "1", "LISTEN_FDNAMES": "api", "PATH": "/bin"} | changed

    return given


@pytest.fixture
def listening(path):
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(path)
        sock.listen()
        yield sock


def test_socket_from_systemd_stays_usable_after_its_listener_is_closed(listening, path, given):
    environment = given(listening.fileno())
    with take_systemd_socket(environment) as sock:
        assert environment == {"PATH": "/bin"}, "child processes must not use the socket too"
        assert not sock.get_inheritable()
        for _ in range(2):
            listener = listener_from_systemd_socket(sock, path, "no-such-group-here")
            with socket.socket(socket.AF_UNIX) as client:
                client.connect(path)
                listener.sock.accept()[0].close()
            assert not listener.needs_rebind
            listener.close()
            assert Path(path).exists()


def test_systemd_socket_is_ignored_if_listen_pid_names_another_process(listening, given):
    assert take_systemd_socket(given(listening.fileno(), LISTEN_PID=str(os.getppid()))) is None
    assert take_systemd_socket({}) is None


def test_anything_but_one_listening_unix_socket_is_refused(tmp_path, listening, given):
    with pytest.raises(BadConfiguration, match=r"expected one socket from systemd, for api\.socket, got 2") as caught:
        take_systemd_socket(given(listening.fileno(), LISTEN_FDS="2"))
    assert "shoal.socket" in caught.value.hint
    with (tmp_path / "file").open("w") as file, pytest.raises(BadConfiguration, match="is not a socket"):
        take_systemd_socket(given(file.fileno()))
    with socket.socket(socket.AF_UNIX) as idle, pytest.raises(BadConfiguration, match="not a listening Unix"):
        take_systemd_socket(given(idle.fileno()))
    with socket.create_server(("127.0.0.1", 0)) as tcp, pytest.raises(BadConfiguration, match="not a listening Unix"):
        take_systemd_socket(given(tcp.fileno()))


def test_systemd_socket_at_the_wrong_path_or_deleted_later_raises_an_error(listening, path):
    with pytest.raises(BadConfiguration, match=r"systemd listens on .*/api.sock, but api.socket is /run/other.sock"):
        listener_from_systemd_socket(listening, "/run/other.sock", "")
    listener = listener_from_systemd_socket(listening, path, "")
    Path(path).unlink()
    assert listener.needs_rebind
    with pytest.raises(ShoalError, match="is gone, and only systemd can create it"):
        listener.rebind()
    listener.close()

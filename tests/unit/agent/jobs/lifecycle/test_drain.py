"""Which connections of a server hold its SIGTERM back, and what the kernel says of real ones."""

import socket
import sys
import time

import pytest
from shoal.agent.jobs.lifecycle import sockets
from shoal.agent.jobs.lifecycle.drain import has_request_in_flight

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


@pytest.mark.parametrize(
    ("facts", "idle_s", "counts"),
    [
        pytest.param({"sent_s": 100, "received_s": 90}, 90, True, id="waits for its first byte"),
        pytest.param({"sent_s": 90, "received_s": 90, "is_unanswered": True}, 90, True, id="asked as it connected"),
        pytest.param({"sent_s": 5, "received_s": 90}, 90, True, id="a slow stream"),
        pytest.param({"sent_s": 90, "received_s": 90}, 0, True, id="headers, and then a long prompt"),
        pytest.param({"sent_s": 60, "received_s": 90, "queued_bytes": 1}, 90, True, id="a slow reader"),
        pytest.param({"sent_s": 20, "received_s": 20}, 2, False, id="kept alive"),
        pytest.param({"is_opaque": True}, 59, True, id="on a Mac, in a pause"),
        pytest.param({"is_opaque": True}, 60, False, id="on a Mac, kept alive"),
    ],
)
def test_server_connection_is_classified_as_busy_or_idle_from_its_last_traffic(facts, idle_s, counts):
    assert has_request_in_flight(sockets.ServedConnection(peer_port=1, **facts), idle_s) == counts


@pytest.fixture
def ends():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as caller,
        listener.accept()[0] as server,
    ):
        yield listener.getsockname()[1], caller, server


@on_linux
def test_kernel_socket_info_shows_whether_client_or_server_sent_last(ends):
    port, caller, server = ends

    def after(sender, receiver):
        sender.send(b"x")
        receiver.recv(1)
        time.sleep(0.05)  # some ticks of the kernel's clock
        (found,) = sockets.connections_to_port(port)
        return found

    (new,) = sockets.connections_to_port(port)
    asked, answered, again = after(caller, server), after(server, caller), after(caller, server)
    assert [each.is_unanswered for each in (new, asked, answered)] == [False, True, False]
    assert (answered.sent_s < answered.received_s, again.received_s < again.sent_s) == (True, True)
    assert (new.peer_port, sockets.listening_hosts(port)) == (caller.getsockname()[1], ["127.0.0.1"])
    caller.close()
    assert (server.recv(1), sockets.connections_to_port(port)) == (b"", [])


@on_linux
def test_without_sock_diag_an_open_connection_counts_as_a_request_in_flight(ends, monkeypatch):
    monkeypatch.setattr(sockets, "_SOCK_DIAG_BY_FAMILY", 99)
    assert [has_request_in_flight(each, 90) for each in sockets.connections_to_port(ends[0])] == [True]


@on_linux
@pytest.mark.parametrize("has_sock_diag", [True, False])
def test_a_half_open_connection_is_in_flight(monkeypatch, has_sock_diag):
    if not has_sock_diag:
        monkeypatch.setattr(sockets, "_SOCK_DIAG_BY_FAMILY", 99)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 60)  # half-open until data arrives
        with socket.create_connection(listener.getsockname()):
            assert [
                has_request_in_flight(each, 90) for each in sockets.connections_to_port(listener.getsockname()[1])
            ] == [True]


@on_linux
def test_a_socket_that_proc_lists_twice_counts_once(ends, monkeypatch):
    read = sockets.processes.read_proc_file

    def with_rows_repeated(*path):
        header, _, rows = read(*path).partition(b"\n")
        return header + b"\n" + rows * 2

    monkeypatch.setattr(sockets, "_SOCK_DIAG_BY_FAMILY", 99)
    monkeypatch.setattr(sockets.processes, "read_proc_file", with_rows_repeated)
    assert (len(sockets.connections_to_port(ends[0])), sockets.listening_hosts(ends[0])) == (1, ["127.0.0.1"])

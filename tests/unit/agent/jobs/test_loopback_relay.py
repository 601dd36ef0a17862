"""The relay of a server on loopback. 127.0.0.2 stands for the node's address, and 127.0.1.x for other machines."""

import contextlib
import hashlib
import random
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from shoal.agent.errors import Unreachable
from shoal.agent.jobs.lifecycle import loopback_relay, worker_access
from shoal.agent.jobs.lifecycle.member_addresses import AdmittedAddresses, MemberAddresses
from shoal.agent.jobs.lifecycle.relayed_connection import reset_connection
from shoal.agent.jobs.lifecycle.worker_access import WorkerAccess

NODE, MEMBER, STRANGER = "127.0.0.2", "127.0.1.1", "127.0.1.2"
PATIENCE = 30


class Rig:
    def __init__(self, stack):
        self.stack, self.members, self.said = stack, [MEMBER], []
        self.networks = []
        self.server = self.listen(0)
        self.port = self.server.getsockname()[1]
        self.access = WorkerAccess(SimpleNamespace(call=self.list_members), self.said.append)

    def list_members(self, *_):
        if self.members is None:
            raise Unreachable("the agent is away")
        return {"hosts": self.members, "networks": self.networks}

    def listen(self, port):
        server = self.stack.enter_context(socket.create_server(("127.0.0.1", port)))
        server.settimeout(PATIENCE)
        return server

    def check(self, host=NODE):
        """Prepares a health check, and discards the connections with which that has looked for the server."""
        checked = self.access.prepare_check(host, self.port, has_passed=False)
        with contextlib.suppress(OSError):
            self.server.setblocking(False)
            while True:
                self.server.accept()[0].close()
        return checked

    def call(self, source=MEMBER, host=NODE):
        return self.stack.enter_context(socket.create_connection((host, self.port), PATIENCE, (source, 0)))

    def pair(self, source=MEMBER, host=NODE):
        """Returns the client's and the server's end of a relayed connection."""
        client = self.call(source, host)
        self.server.settimeout(PATIENCE)
        served = self.stack.enter_context(self.server.accept()[0])
        served.settimeout(PATIENCE)
        return client, served

    def assert_reset(self, source):
        with pytest.raises(ConnectionResetError):
            self.call(source).recv(1)


@pytest.fixture
def rig(monkeypatch):
    monkeypatch.setattr(loopback_relay, "is_loopback", lambda host: host == "127.0.0.1")
    monkeypatch.setattr(loopback_relay, "_MIN_REFRESH_SECONDS", 0)
    monkeypatch.setattr(loopback_relay, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(loopback_relay, "raise_open_file_limit", lambda _: 0)
    monkeypatch.setattr(worker_access, "_CLOSE_SECONDS", 0)
    threads = set(threading.enumerate())
    with contextlib.ExitStack() as stack:
        rig = Rig(stack)
        assert rig.check() == "127.0.0.1"
        yield rig
        rig.access.close()
    for thread in set(threading.enumerate()) - threads:
        thread.join(PATIENCE)
        assert not thread.is_alive()


def read_all(sock):
    return b"".join(iter(lambda: sock.recv(1 << 20), b""))


def send_and_end(sock, data):
    sock.sendall(data)
    sock.shutdown(socket.SHUT_WR)


def test_large_data_and_its_end_pass_in_both_directions_at_once(rig):
    client, served = rig.pair()
    request, response = (random.Random(seed).randbytes(20 << 20) for seed in (1, 2))
    with ThreadPoolExecutor() as pool:
        sends = [pool.submit(send_and_end, client, request), pool.submit(send_and_end, served, response)]
        received = [hashlib.sha256(read_all(sock)).digest() for sock in (served, client)]
    assert received == [hashlib.sha256(data).digest() for data in (request, response)]
    assert [each.result() for each in sends] == [None, None]


def test_client_that_does_not_read_holds_up_only_its_own_server(rig):
    _, flooded = rig.pair()
    flooded.settimeout(0.2)
    with pytest.raises(TimeoutError):
        flooded.sendall(bytes(200 << 20))
    client, served = rig.pair()
    send_and_end(served, b"quick")
    assert read_all(client) == b"quick"


@pytest.mark.parametrize("side", [0, 1])
def test_reset_of_one_side_reaches_the_other_as_a_reset(rig, side):
    ends = rig.pair()
    reset_connection(ends[side])
    with pytest.raises(ConnectionResetError):
        ends[1 - side].recv(1)


def test_stranger_is_reset_and_reported_once_and_is_admitted_once_it_joins(rig):
    rig.assert_reset(STRANGER)
    rig.assert_reset(STRANGER)
    assert [STRANGER in line for line in rig.said] == [True]
    rig.server.setblocking(False)
    with pytest.raises(BlockingIOError):
        rig.server.accept()
    rig.members.append(STRANGER)
    rig.pair(STRANGER)


def test_container_is_admitted_while_its_network_is_listed(rig):
    rig.networks = ["fd00::/64", "127.0.2.0/24"]
    rig.pair("127.0.2.7")
    rig.networks = []
    rig.assert_reset(STRANGER)
    rig.assert_reset("127.0.2.7")


def test_members_and_the_node_itself_are_admitted_while_the_agent_is_away(rig):
    rig.assert_reset(STRANGER)
    rig.members = None
    rig.assert_reset(STRANGER)
    for source in (MEMBER, NODE, "127.0.0.1"):
        client, served = rig.pair(source)
        client.sendall(b"x")
        assert served.recv(1) == b"x"


def test_address_expires_a_minute_after_the_first_list_that_lacks_it():
    members = MemberAddresses()
    members.update(AdmittedAddresses(["10.0.0.1", "fe80::1%eth0"]), 0)
    for now, is_known in ((1000, True), (1059, True), (1060, False)):
        members.update(AdmittedAddresses(["fe80::1%eth0"]), now)
        assert ("10.0.0.1" in members, "fe80::1%wlan0" in members) == (is_known, True)


@pytest.mark.parametrize("noticed_by", ["health check", "client"])
def test_relay_listens_only_while_the_server_does(rig, noticed_by):
    client, served = rig.pair()
    rig.server.close()
    if noticed_by == "client":
        rig.assert_reset(MEMBER)
    else:
        rig.access.record_refusal()
    send_and_end(served, b"the rest")
    assert (read_all(client), rig.check()) == (b"the rest", NODE)
    with pytest.raises(ConnectionRefusedError):
        rig.call()
    rig.server = rig.listen(rig.port)
    assert rig.check() == "127.0.0.1"
    rig.pair()


def test_relay_follows_the_nodes_address(rig):
    assert rig.check("127.0.0.3") == "127.0.0.1"
    rig.pair(host="127.0.0.3")
    with pytest.raises(ConnectionRefusedError):
        rig.call()


def test_relay_behind_a_router_listens_where_the_router_forwards_to(rig, monkeypatch):
    monkeypatch.setattr(worker_access, "_local_address_towards", lambda *_: "127.0.0.3")
    assert rig.check("192.0.2.7") == "127.0.0.1"
    rig.pair(host="127.0.0.3")


def test_second_publisher_of_a_port_uses_the_first_relay_and_then_opens_its_own(rig):
    first, rig.access = rig.access, WorkerAccess(SimpleNamespace(call=rig.list_members), print)
    assert (rig.check(), rig.access.error) == (NODE, "")
    first.close()
    assert rig.check() == "127.0.0.1"


def test_port_that_cannot_be_opened_is_explained(rig):
    with socket.socket() as other:
        other.bind(("127.0.0.3", rig.port))
        assert rig.check("127.0.0.3") == "127.0.0.3"
    assert rig.access.error.endswith(f"cannot open 127.0.0.3:{rig.port} for other nodes: Address already in use")
    assert (rig.check("127.0.0.3"), rig.access.error) == ("127.0.0.1", "")


def test_connections_beyond_the_limit_on_open_files_are_reset(rig):
    pairs = [rig.pair() for _ in range(16)]
    assert rig.access.ports_towards_server() == {served.getpeername()[1] for _, served in pairs}
    rig.assert_reset(MEMBER)


def test_close_delivers_a_last_response_but_waits_for_no_idle_client(rig, monkeypatch):
    monkeypatch.setattr(worker_access, "_CLOSE_SECONDS", 3600)
    (idle, idle_served), (client, served) = rig.pair(), rig.pair()
    idle_served.close()
    with ThreadPoolExecutor() as pool:
        pool.submit(send_and_end, served, bytes(20 << 20))
        closing = pool.submit(rig.access.close)
        time.sleep(0.05)
        assert (len(read_all(client)), read_all(idle)) == (20 << 20, b"")
        closing.result(PATIENCE)
    assert rig.check() == "127.0.0.1"
    with pytest.raises(ConnectionRefusedError):
        rig.call()

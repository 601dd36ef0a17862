"""Seeds from SRV records of a real name server on loopback, and from a file."""

import os
import socket
import threading

import dns.message
import dns.resolver
import dns.rrset
import psutil
import pytest
from shoal.agent.config.seed_sources import FileSeed, SrvSeed
from shoal.agent.errors import BadConfiguration
from shoal.agent.net import seeds
from shoal.agent.net.seeds import (
    MAX_FILE_BYTES,
    MAX_FILE_SEEDS,
    read_seed_file,
    require_dnspython_for_srv_seeds,
    resolve_seeds,
)

NAME = "_shoal._udp.example."


class NameServer:
    """Answers SRV queries from `records`, or NXDOMAIN. With `junk`, it answers every query with these bytes."""

    def __init__(self):
        self.records = {}
        self.junk = None
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 0))
        self.port = self._socket.getsockname()[1]
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self):
        while True:
            data, source = self._socket.recvfrom(4096)
            if data == b"end":
                self._socket.close()
                return
            self._socket.sendto(self._answer(data), source)

    def _answer(self, data):
        query = dns.message.from_wire(data)
        if self.junk is not None:
            return data[:2] + self.junk
        answer = dns.message.make_response(query)
        rows = self.records.get(str(query.question[0].name))
        if rows is None:
            answer.set_rcode(3)
        elif rows:
            answer.answer.append(dns.rrset.from_text(query.question[0].name, 60, "IN", "SRV", *rows))
        return answer.to_wire()

    def close(self):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.sendto(b"end", ("127.0.0.1", self.port))
        self._thread.join(5)


@pytest.fixture
def server(monkeypatch):
    made = NameServer()

    def resolver():
        asking = dns.resolver.Resolver(configure=False)
        asking.nameservers, asking.port = ["127.0.0.1"], made.port
        return asking

    monkeypatch.setattr(seeds, "new_dns_resolver", resolver)
    yield made
    made.close()


async def test_the_targets_of_an_srv_record_are_seeds_with_their_ports(server):
    server.records[NAME] = ["20 0 7000 10.0.0.3.", "10 1 7931 10.0.0.1.", "10 9 7931 10.0.0.2."]
    assert seeds.look_up_srv_targets(NAME, 5.0) == [("10.0.0.2", 7931), ("10.0.0.1", 7931), ("10.0.0.3", 7000)]
    found, failures = await resolve_seeds([SrvSeed(NAME), ("10.0.0.1", 7931)])
    assert sorted(found) == [("10.0.0.1", 7931), ("10.0.0.2", 7931), ("10.0.0.3", 7000)]
    assert failures == {}
    server.records[NAME] = ["10 0 7931 10.0.0.9."]
    assert (await resolve_seeds([SrvSeed(NAME)]))[0] == [("10.0.0.9", 7931)], "the record is looked up again"


@pytest.mark.parametrize(
    ("records", "says"),
    [
        (None, "the name does not exist in DNS"),
        ([], "the name has no SRV record"),
        (["0 0 7931 ."], "not offered"),
        (["0 0 0 10.0.0.1."], "not offered"),
    ],
)
async def test_an_srv_record_without_targets_is_reported_with_the_reason(server, records, says):
    if records is not None:
        server.records[NAME] = records
    found, failures = await resolve_seeds([SrvSeed(NAME), ("10.0.0.1", 7931)])
    assert found == [("10.0.0.1", 7931)]
    assert says in failures[f"srv:{NAME}"]


async def test_an_srv_record_with_too_many_targets_is_truncated(server):
    server.records[NAME] = [f"0 0 {port} 10.0.0.1." for port in range(1, 40)]
    assert len(seeds.look_up_srv_targets(NAME, 5.0)) == seeds.MAX_TARGETS


def test_malformed_dns_response_makes_the_srv_lookup_fail(server):
    server.junk = b"\xff" * 40
    with pytest.raises(seeds.SrvLookupFailed):
        seeds.look_up_srv_targets(NAME, 0.5)


def test_an_srv_seed_without_dnspython_raises_an_error_that_says_what_to_install(monkeypatch):
    def missing():
        raise ImportError("dns")

    monkeypatch.setattr(seeds, "_import_dns_resolver", missing)
    require_dnspython_for_srv_seeds([("10.0.0.1", 7931)])
    with pytest.raises(BadConfiguration, match="needs the dnspython library") as caught:
        require_dnspython_for_srv_seeds([SrvSeed(NAME)])
    assert caught.value.hint.endswith("-m pip install dnspython")


async def test_seed_file_lookup_skips_invalid_lines_and_sees_later_edits(tmp_path):
    file = tmp_path / "seeds"
    file.write_text("\ufeff# ours\n10.0.0.1\n\n10.0.0.256  # a slip\n[2001:db8::1]:7000\n10.0.0.1:7931\nsrv:x\n")
    found, failures = await resolve_seeds([FileSeed(str(file))])
    assert sorted(found) == [("10.0.0.1", 7931), ("2001:db8::1", 7000)]
    assert set(failures) == {f"file:{file}:4", f"file:{file}:7"}
    assert "expected a host name or an IP address" in failures[f"file:{file}:4"]
    file.write_text("10.0.0.2\n")
    assert await resolve_seeds([FileSeed(str(file))]) == ([("10.0.0.2", 7931)], {})


def test_an_unreadable_seed_file_is_reported_with_the_reason_and_does_not_block(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "large").write_bytes(b"#" * (MAX_FILE_BYTES + 1))
    (tmp_path / "binary").write_bytes(b"10.0.0.1\n\0\n")
    says = {
        "missing": "No such file",
        "pipe": "not a regular file",
        "large": f"larger than the limit of {MAX_FILE_BYTES} bytes",
        "binary": "NUL characters",
        ".": "Is a directory",
    }
    for name, why in says.items():
        found, failures = read_seed_file(str(tmp_path / name))
        assert found == []
        assert why in failures[f"file:{tmp_path / name}"], name


def test_latin_1_in_a_seed_file_invalidates_only_its_own_line(tmp_path):
    (tmp_path / "seeds").write_bytes(b"10.0.0.1  # f\xfcr alle\n\xe4\n")
    found, failures = read_seed_file(str(tmp_path / "seeds"))
    assert len(found) == 1
    assert list(failures) == [f"file:{tmp_path / 'seeds'}:2"]


def test_a_seed_file_with_too_many_seeds_is_truncated_and_the_line_is_reported(tmp_path):
    (tmp_path / "seeds").write_text("".join(f"10.0.{n // 250}.{n % 250 + 1}\n" for n in range(1000)))
    found, failures = read_seed_file(str(tmp_path / "seeds"))
    assert len(found) == MAX_FILE_SEEDS
    assert list(failures) == [f"file:{tmp_path / 'seeds'}:{MAX_FILE_SEEDS + 1}"]


def test_a_directory_in_place_of_a_seed_file_leaks_no_descriptor(tmp_path):
    before = psutil.Process().num_fds()
    for _ in range(20):
        assert read_seed_file(str(tmp_path)) == ([], {f"file:{tmp_path}": "Is a directory"})
    assert psutil.Process().num_fds() <= before

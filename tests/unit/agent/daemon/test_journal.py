"""Entries for the systemd journal, parsed as the journal parses them."""

import os
import socket
import struct

import pytest
import structlog
from shoal.agent.daemon.journal import JournalClient, is_journal_stream
from shoal.agent.daemon.log_setup import configure_logging


@pytest.fixture(autouse=True)
def _as_before():
    before = structlog.get_config()
    yield
    structlog.configure(**before)


class Listener:
    """Stands for the journal: receives entries on its socket."""

    def __init__(self, path):
        self.path = str(path)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(self.path)
        self._socket.settimeout(5)

    def entry(self):
        """Receives one datagram and parses it by the rules of the journal's protocol."""
        data, fields = self._socket.recv(1 << 20), {}
        while data:
            line, _, data = data.partition(b"\n")
            name, assigned, value = line.partition(b"=")
            if not assigned:
                (length,) = struct.unpack("<Q", data[:8])
                value, data = data[8 : 8 + length], data[8 + length + 1 :]
            fields[name.decode()] = value.decode()
        return fields

    def close(self):
        self._socket.close()


@pytest.fixture
def journal(tmp_path, monkeypatch):
    listener = Listener(tmp_path / "journal")
    monkeypatch.setattr("shoal.agent.daemon.journal.SOCKET", listener.path)
    yield listener
    listener.close()


@pytest.fixture
def stream(tmp_path):
    """Stands for the standard error of a service. Any file works, because only its device and inode are compared."""
    with (tmp_path / "stderr").open("w+") as file:
        yield file


def stated(stream):
    facts = os.fstat(stream.fileno())
    return {"JOURNAL_STREAM": f"{facts.st_dev}:{facts.st_ino}"}


def written(stream):
    stream.seek(0)
    return stream.read()


def test_journal_entry_carries_the_priority_and_the_structured_fields(journal, stream):
    configure_logging("info", "auto", stream=stream, environ=stated(stream))
    structlog.get_logger().warning("node.failed", node="ab12", count=3)
    assert journal.entry() == {
        "MESSAGE": "node.failed count=3 node=ab12",
        "PRIORITY": "4",
        "SYSLOG_IDENTIFIER": "shoal",
        "SHOAL_EVENT": "node.failed",
        "SHOAL_NODE": "ab12",
        "SHOAL_COUNT": "3",
    }
    assert written(stream) == ""


def test_control_characters_in_a_value_are_escaped_and_cannot_inject_a_journal_field(journal, stream):
    configure_logging("info", "auto", stream=stream, environ=stated(stream))
    structlog.get_logger().info("node.bad_name", name="a\nPRIORITY=0\n\x1b[2J\ud800")
    entry = journal.entry()
    assert entry["SHOAL_NAME"] == "a\\nPRIORITY=0\\n\\x1b[2J\\ud800"
    assert (entry["PRIORITY"], "\x1b" in entry["MESSAGE"]) == ("6", False)


def test_exception_traceback_is_logged_as_a_single_journal_entry(journal, stream):
    configure_logging("info", "auto", stream=stream, environ=stated(stream))
    try:
        int("odd")
    except ValueError:
        structlog.get_logger().exception("call.failed")
    entry = journal.entry()
    assert entry["PRIORITY"] == "3"
    assert "\nValueError: invalid literal" in entry["MESSAGE"]
    assert not any("EXC" in name for name in entry)


def test_logging_falls_back_to_the_stream_until_the_journal_socket_appears(tmp_path, stream, monkeypatch):
    path = tmp_path / "later"
    monkeypatch.setattr("shoal.agent.daemon.journal.SOCKET", str(path))
    configure_logging("info", "auto", stream=stream, environ=stated(stream))
    structlog.get_logger().error("agent.broken", why="x")
    assert written(stream) == "<3>agent.broken why=x\n"
    listener = Listener(path)
    structlog.get_logger().info("agent.ready")
    assert listener.entry()["SHOAL_EVENT"] == "agent.ready"
    listener.close()


def test_journal_entry_is_size_limited_and_uses_valid_field_names(journal):
    fields = {"a-b c": "x" * 100_000, "n" * 100: "1"} | {f"k{n}": "v" * 9000 for n in range(100)}
    assert JournalClient(journal.path).send("m" * 100_000, "info", fields)
    entry = journal.entry()
    assert len(entry) <= 40
    assert len(entry["SHOAL_A_B_C"]) == len(entry["MESSAGE"]) == 4096
    assert all(len(name) <= 64 for name in entry)


def test_sending_to_a_full_journal_socket_does_not_block(journal):
    sender = JournalClient(journal.path)
    taken = [sender.send("m", "info", {}) for _ in range(5000)]
    assert taken[0]
    assert not taken[-1]


@pytest.mark.parametrize("value", ["", "8:1", "x:y", "1", "-1:5", "1:2:3"])
def test_journal_stream_variable_that_does_not_match_the_stream_is_ignored(stream, value):
    assert not is_journal_stream(stream, value)


def test_a_stream_that_is_no_file_is_not_the_journal():
    import io

    assert not is_journal_stream(io.StringIO(), "8:1")

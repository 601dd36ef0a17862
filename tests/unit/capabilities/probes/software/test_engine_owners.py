"""Any user can name a process llama-server or listen on ollama's port. Such a process must not attract work."""

import attrs
import pytest
from shoal.capabilities.probes.access.machine import root_and_own_uids
from shoal.capabilities.survey import IgnoredEngine, detect, sample_engines

VERSION = "http:GET http://127.0.0.1:11434/api/version"
PS = "http:GET http://127.0.0.1:11434/api/ps"
HEAD = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n"
STRANGER, OLLAMA = 1000, 997


def listening(port, uid, state="0A", address="0100007F"):
    return (
        f"   0: {address}:{port:04X} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000  {uid}        0 1 1\n"
    )


def process(name, uid):
    return {
        "/proc": ["4242"],
        "/proc/4242/comm": f"{name}\n",
        "/proc/4242/cmdline": f"/opt/{name}\0-m\0/m/qwen.gguf\0",
        "/proc/4242/status": f"Name:\t{name}\nUid:\t{uid}\t{uid}\t{uid}\t{uid}\n",
    }


@pytest.fixture
def engines(fake_machine):
    """Returns the detected engines. Accepts processes of these users, of root and of the current user."""

    def engines(given, *users):
        machine = fake_machine(given)
        facades = attrs.evolve(machine.facades, engine_users=root_and_own_uids() | set(users))
        return sample_engines(machine.reader, facades)

    return engines


@pytest.mark.parametrize(("uid", "believed"), [(0, True), (STRANGER, False), (OLLAMA, True)])
def test_llama_server_process_of_an_untrusted_user_is_ignored(engines, uid, believed):
    found = engines(process("llama-server", uid), OLLAMA)
    assert found.facts["llama_server_running"] is believed
    assert [model.name for model in found.models] == (["qwen"] if believed else [])
    assert [warning.source for warning in found.warnings] == ([] if believed else ["llama-server"])
    assert all(f"user {uid}" in str(warning) and "detect.engine_users" in str(warning) for warning in found.warnings)
    assert all(isinstance(warning, IgnoredEngine) for warning in found.warnings)


def test_setuid_process_named_llama_server_is_judged_by_its_real_uid(engines):
    """`su`, started by a user through a link called llama-server, once counted, because its effective user is root."""
    status = f"Name:\tllama-server\nUid:\t{STRANGER}\t0\t0\t0\n"
    found = engines({**process("llama-server", 0), "/proc/4242/status": status})
    assert (found.facts["llama_server_running"], found.models) == (False, ())
    assert f"user {STRANGER}" in str(found.warnings[0])


@pytest.mark.parametrize(("uid", "believed"), [(0, True), (STRANGER, False), (OLLAMA, True)])
@pytest.mark.parametrize("table", ["/proc/net/tcp", "/proc/net/tcp6"])
def test_ollama_port_owned_by_an_untrusted_user_is_ignored(engines, fake_machine, uid, believed, table):
    lines = HEAD + listening(22, STRANGER) + listening(11434, STRANGER, state="01") + listening(11434, uid)
    given = {
        VERSION: {"status": 200, "json": {"version": "0.6.2"}},
        PS: {"status": 200, "json": {"models": [{"name": "qwen:7b"}]}},
        table: lines,
    }
    found = engines(given, OLLAMA)
    assert found.facts["ollama_running"] is believed
    assert [model.name for model in found.models] == (["qwen:7b"] if believed else [])
    assert bool(found.warnings) is not believed
    machine = fake_machine(given)
    users = attrs.evolve(machine.facades, engine_users=frozenset({0, OLLAMA}))
    version = detect(machine.reader, users).record.get("tool_ollama_version")
    assert version == ("0.6.2" if believed else None), "the version comes from the same server"


@pytest.mark.parametrize(
    ("address", "believed"),
    [("0300007F", True), ("00000000", True), ("0100007F", False), ("0000000000000000FFFF00000100007F", False)],
)
def test_untrusted_listener_on_another_address_does_not_hide_ollama(engines, address, believed):
    """A user who listened on 127.0.0.3 once hid root's ollama from the cluster."""
    tables = {"/proc/net/tcp": HEAD + listening(11434, 0) + listening(11434, STRANGER, address=address)}
    given = {VERSION: {"status": 200, "json": {"version": "0.6.2"}}, PS: {"status": 200, "json": {"models": []}}}
    assert engines({**given, **tables}).facts["ollama_running"] is believed


def test_ollama_is_trusted_when_the_system_has_no_socket_tables(engines):
    assert (
        engines(
            {VERSION: {"status": 200, "json": {"version": "0.6.2"}}, PS: {"status": 200, "json": {"models": []}}}
        ).facts["ollama_running"]
        is True
    )


@pytest.mark.parametrize(
    "lines",
    ["", listening(11434, STRANGER, address="0000000000000000FFFF000000000000")],
    ids=["closed before it answered", "bound to ::ffff:0.0.0.0"],
)
def test_ollama_is_ignored_if_its_socket_is_missing_or_an_untrusted_user_binds_a_wildcard(engines, lines):
    given = {VERSION: {"status": 200, "json": {"version": "0.6.2"}}, PS: {"status": 200, "json": {"models": []}}}
    found = engines({**given, "/proc/net/tcp": HEAD, "/proc/net/tcp6": HEAD + lines})
    assert found.facts["ollama_running"] is False
    assert (f"user {STRANGER}" if lines else "not trusted") in str(found.warnings[0])


def test_llama_server_that_exits_before_its_uid_is_read_is_ignored(engines):
    given = process("llama-server", STRANGER)
    given["/proc/self/status"] = given.pop("/proc/4242/status")
    assert engines(given).facts["llama_server_running"] is False

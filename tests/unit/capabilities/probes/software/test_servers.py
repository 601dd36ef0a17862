"""The servers of engines and their addresses. The answers have the fields of llama.cpp b9222 and vLLM 0.35."""

import re
import socket

import attrs
import psutil
import pytest
from shoal.capabilities.engines.state import EngineServer, ServedModel
from shoal.capabilities.probes.access.machine import Process, Uname, system_facades
from shoal.capabilities.survey import sample_engines

ANY, LOOPBACK, LAN = "00000000", "0100007F", "0500000A"
VLLM = {"id": "chat", "owned_by": "vllm", "root": "Qwen/Qwen3-8B", "max_model_len": 40960}
LLAMA = {"id": "a.gguf", "aliases": [], "owned_by": "llamacpp", "meta": {"n_ctx": 512, "size": 5 << 30}}
SERVED = ServedModel(name="chat", aliases=("Qwen/Qwen3-8B",), context=40960)


def process(pid, name, line, uid=0):
    files = {"comm": name, "cmdline": line.replace(" ", "\0"), "status": f"PPid:\t1\nUid:\t{uid}\t{uid}\n"}
    return {f"/proc/{pid}/{file}": text for file, text in files.items()}


def listening(*sockets, path="/proc/net/tcp", uid=0):
    rows = (f"0: {host}:{port:04X} 0:0 0A 0:0 0:0 0 {uid} 0 {len(path)}{port}" for host, port in sockets)
    return {path: "\n".join(("header", *rows))}


def answering(place, row, status=200):
    return {f"http:GET http://{place}/v1/models": {"status": status, "json": {"data": [row]}}}


@pytest.fixture
def servers(fake_machine):
    def servers(given, **facades):
        machine = fake_machine(given)
        return sample_engines(machine.reader, attrs.evolve(machine.facades, **facades)).servers

    return servers


def test_each_inference_server_is_reported_with_its_listening_address(servers):
    given = process(5, "vllm", "/v/bin/python3 /v/bin/vllm serve Qwen/Qwen3-8B") | answering("127.0.0.1:8000", VLLM)
    given |= process(6, "python3", "python3 -m vllm.entrypoints.openai.api_server --port 8001 --host gpu.lan")
    given |= process(7, "llama-server", "llama-server -m a.gguf") | answering("127.0.0.1:8080", LLAMA)
    given |= answering("10.0.0.5:8001", VLLM) | listening((ANY, 8000), (LAN, 8001), (LOOPBACK, 8080))
    small = ServedModel(name="a.gguf", aliases=("a",), size_mb=5120, context=512)
    assert servers(given) == (
        EngineServer(engine="llama-server", url="http://127.0.0.1:8080", models=(small,)),
        EngineServer(engine="vllm", url="http://0.0.0.0:8000", models=(SERVED,)),
        EngineServer(engine="vllm", url="http://10.0.0.5:8001", models=(SERVED,)),
    )


@pytest.mark.parametrize(
    ("flags", "status", "urls"),
    [
        ("--api-key k", 401, ["http://0.0.0.0:8000"]),
        ("--ssl-certfile c", 400, ["https://0.0.0.0:8000"]),
        ("", 503, []),
        ("--port 8001", 200, []),
    ],
)
def test_server_behind_an_api_key_or_tls_is_detected_but_a_loading_server_is_not(servers, flags, status, urls):
    given = process(5, "vllm", f"vllm serve me/m {flags}") | answering("127.0.0.1:8000", VLLM, status)
    found = servers(given | listening((ANY, 8000)))
    assert [(server.url, server.models[0].name) for server in found] == [(url, "me/m") for url in urls]


def test_a_server_in_a_container_has_the_port_that_docker_publishes(servers):
    given = process(5, "vllm", "vllm serve m") | listening((ANY, 8000), path="/proc/5/net/tcp")
    given |= listening((ANY, 9000)) | answering("127.0.0.1:9000", VLLM)
    assert servers(given) == ()
    flags = "-proto tcp -host-ip 0.0.0.0 -host-port 9000 -container-ip 172.17.0.2 -container-port 8000"
    assert [server.url for server in servers(given | process(6, "docker-proxy", f"docker-proxy {flags}"))] == [
        "http://0.0.0.0:9000"
    ]


def test_engine_port_owned_by_an_untrusted_user_is_not_reported_as_a_server(servers):
    given = answering("127.0.0.1:8000", VLLM) | listening((ANY, 8000), uid=4242)
    assert servers(given) == servers(given | process(5, "vllm", "vllm serve m")) == ()


def test_llama_server_on_macos_is_found_at_its_listening_address(servers):
    arguments, addresses = ["/opt/homebrew/bin/llama-server", "-m", "a.gguf", "--port", "0"], [("::", 50123)]
    running = Process(pid="5", parent="1", parent_name="zsh", arguments=arguments, environ={}, addresses=addresses)
    mac = {"uname": lambda: Uname("Darwin", "mac", "25.0", "arm64"), "other_processes": lambda _: [running]}
    assert [server.url for server in servers(answering("[::1]:50123", LLAMA), **mac)] == ["http://[::]:50123"]


def test_psutil_fallback_reports_the_arguments_and_listening_addresses_of_a_process():
    me = psutil.Process()
    with socket.create_server(("127.0.0.1", 0)) as server:
        found = {each.pid: each for each in system_facades().other_processes(re.compile(re.escape(me.name())))}
        assert server.getsockname() in found[str(me.pid)].addresses
    assert found[str(me.pid)].arguments == me.cmdline()

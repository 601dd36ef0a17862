import threading

import attrs
import pytest
from shoal.capabilities.probes.access import timed_calls
from shoal.capabilities.probes.access.machine import system_facades
from shoal.capabilities.probes.access.probe import ProbeRun
from shoal.capabilities.probes.software import tools

OLLAMA = "http:GET http://127.0.0.1:11434/api/version"


@pytest.mark.parametrize(
    ("given", "label", "version"),
    [
        ({"cmd:docker --version": "Docker version 27.1.1, build 6312585\n"}, "tool_docker", "27.1.1"),
        ({"cmd:podman --version": "podman version 4.9.4-rhel\n"}, "tool_podman", "4.9.4-rhel"),
        ({"cmd:git --version": "git version 2.39.5 (Apple Git-154)\n"}, "tool_git", "2.39.5"),
        ({"cmd:go version": "go version go1.22.3 linux/amd64\n"}, "tool_go", "1.22.3"),
        ({"cmd:go version": "go version devel go1.23-1234 linux/amd64\n"}, "tool_go", None),
        ({"/usr/local/go/bin/go": "", "/usr/local/go/VERSION": "go1.21.5\ntime 2023\n"}, "tool_go", "1.21.5"),
        ({"cmd:python3 --version": "Python 3.11.2\n"}, "tool_python", "3.11.2"),
        ({"cmd:python --version": {"output": "", "stderr": "Python 2.7.18\n"}}, "tool_python", "2.7.18"),
        (
            {"cmd:llama-server --version": {"stderr": "ggml: x\nversion: 4589 (eb7cf15a)\n"}},
            "tool_llama_server",
            "4589",
        ),
        ({"cmd:ollama --version": "ollama version is 0.6.2\n"}, "tool_ollama", "0.6.2"),
        ({"cmd:ollama --version": {"timeout": True}}, "tool_ollama", None),
        ({"cmd:git --version": {"errno": "EACCES"}}, "tool_git", None),
        ({"cmd:git --version": "\x00\xff" * 1000}, "tool_git", None),
        ({"env:PATH": "/usr/bin", "/usr/lib/wsl/lib/nvidia-smi": ""}, "tool_nvidia_smi", None),
        ({"/usr/bin/kubectl": ""}, "tool_kubectl", None),
        ({"env:PATH": "/opt/x/bin:relative::/opt/y", "/opt/y/nvcc": ""}, "tool_nvcc", None),
        ({"/usr/bin/qemu-system-x86_64": ""}, "tool_qemu", None),
        ({"/usr/bin/llama-cli": ""}, "tool_llama_cli", None),
    ],
)
def test_installed_tool_gets_a_presence_label_and_a_version_label(detected, given, label, version):
    facts = detected(given)
    assert facts[label] is True
    assert facts.get(f"{label}_version") == version


def test_machine_without_tools_gets_no_tool_labels(detected):
    assert not [key for key in detected({}) if key.startswith("tool_")]


def test_docker_version_is_read_from_the_docker_socket(detected):
    given = {
        "/var/run/docker.sock": "",
        "http:GET unix:/var/run/docker.sock:/version": {"status": 200, "json": {"Version": "28.0.1"}},
    }
    assert detected(given | {"/usr/bin/docker": ""})["tool_docker_version"] == "28.0.1"


@pytest.mark.parametrize(
    ("uid", "gid", "mode", "is_run"),
    [(0, 0, 0o777, False), (0, 50, 0o775, False), (4242, 0, 0o755, False), (0, 0, 0o775, True)],
)
def test_a_program_is_run_only_if_no_other_user_may_change_it(detected, uid, gid, mode, is_run):
    status = {"uid": uid, "gid": gid, "mode": 0o100000 | mode}
    facts = detected({"cmd:git --version": "git version 2.39.5\n", "call:os.stat(/usr/bin/git)": status})
    assert (facts["tool_git"], "tool_git_version" in facts) == (True, is_run)


def test_mlx_lm_is_detected_from_its_server_executable(detected):
    assert detected({"/opt/homebrew/bin/mlx_lm.server": ""})["tool_mlx_lm"] is True


def test_hanging_path_directory_does_not_hide_tools_in_other_directories(monkeypatch):
    is_back = threading.Event()

    class Reader:
        def exists(self, path):
            if path.startswith("/nas"):
                is_back.wait()
            return path in {"/z", "/z/tar", "/nas", "/nas/make", "/a", "/a/tar", "/a/zig"}

    monkeypatch.setattr(timed_calls, "_hanging", {})
    monkeypatch.setattr(tools, "SERVER_VERSION_READERS", {})
    monkeypatch.setattr(tools, "_COMBINED_SEARCH_SECONDS", 0.01)
    monkeypatch.setattr(tools, "_DIRECTORY_SECONDS", 2.0)  # the other folders must answer in time on a loaded machine
    facades = attrs.evolve(system_facades(), environment={"PATH": "/z:/nas:/a"}.get)
    try:
        for _detection in ("at the start", "at a reload"):
            probe = ProbeRun("tools", Reader(), facades).run(tools.detect_installed_tools)
            assert probe.sources == {"tool_tar": "/z/tar", "tool_zig": "/a/zig"}
            assert [warning.source for warning in probe.warnings] == ["/nas"]
    finally:
        is_back.set()

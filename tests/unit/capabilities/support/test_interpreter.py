"""Which interpreter shoal starts from a program that embeds Python."""

import sys

import pytest
from shoal.capabilities.support.interpreter import find_python, python_executable

NAME = f"python3.{sys.version_info.minor}{sys.abiflags}"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Returns a function that imitates a host. Of the environments `base` and `venv`, the second has shoal."""
    for prefix in ("base", "venv"):
        (tmp_path / prefix / "lib" / NAME / "site-packages").mkdir(parents=True)
        (tmp_path / prefix / "bin").mkdir()
        (tmp_path / prefix / "bin" / NAME).touch(0o755)
    (tmp_path / "venv/lib" / NAME / "site-packages/shoal-0.19.0.dist-info").mkdir()

    def host(executable, *environments, prefix="base", command_line=()):
        monkeypatch.setattr(sys, "executable", executable)
        monkeypatch.setattr(sys, "orig_argv", list(command_line))
        monkeypatch.setattr(sys, "prefix", str(tmp_path / prefix))
        monkeypatch.setattr(sys, "path", [f"{tmp_path}/{each}/lib/{NAME}/site-packages" for each in environments])

    return host


@pytest.mark.parametrize("executable", ["/opt/uwsgi", "/opt/uwsgi_python3", "/elsewhere/python3", "", None])
def test_host_gets_the_interpreter_of_the_environment_that_has_shoal(host, tmp_path, executable):
    host(executable, "missing", "base", "venv")
    assert find_python() == f"{tmp_path}/venv/bin/{NAME}"


def test_host_with_a_command_line_gets_the_interpreter_of_its_prefix(host, tmp_path):
    host("/opt/game", "base", command_line=["game"])
    assert find_python() == f"{tmp_path}/base/bin/{NAME}"


def test_ordinary_program_keeps_its_interpreter(host):
    host("/elsewhere/python3", "venv", command_line=["python3", "app.py"])
    assert find_python() == "/elsewhere/python3"


def test_host_without_an_interpreter_is_not_started_again(host):
    host("/opt/uwsgi", prefix="missing")
    with pytest.raises(FileNotFoundError, match=r"sys\.executable is /opt/uwsgi, and there is no python3\."):
        python_executable()

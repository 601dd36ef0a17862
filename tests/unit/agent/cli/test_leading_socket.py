"""`shoal --socket PATH COMMAND`, as an alias writes it, for commands that ask no agent."""

import pytest
from shoal.agent.cli import main


@pytest.mark.parametrize("socket", [["--socket", "/nowhere"], ["--socket=/nowhere"]])
@pytest.mark.parametrize(
    "command", ["version", "-V", "-o json version", "config example", "completion bash", "completion words -- ver"]
)
def test_a_command_that_uses_no_socket_ignores_it(socket, command, capsys):
    assert main(command.split()) == 0
    expected = capsys.readouterr()
    assert main([*socket, *command.split()]) == 0
    assert capsys.readouterr() == expected


def test_for_the_configuration_it_sets_the_socket(tmp_path, capsys):
    assert main(["--socket", "/run/other.sock", "config", "show", "--config", str(tmp_path)]) == 0
    assert "/run/other.sock" in capsys.readouterr().out


def test_the_installation_refuses_it_and_names_the_setting(capsys):
    assert main(["--socket", "/run/other.sock", "system", "install", "--dry-run"]) == 2
    assert "api.socket" in capsys.readouterr().err

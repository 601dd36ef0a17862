"""`shoal --socket PATH COMMAND`, as an alias writes it, for commands that ask no agent."""

import pytest
from shoal.agent.cli import main


@pytest.mark.parametrize("socket", [["--socket", "/nowhere"], ["--socket=/nowhere"]])
@pytest.mark.parametrize(
    "command", ["version", "-V", "-o json version", "config example", "completion bash", "completion words -- ver"]
)
def test_leading_socket_flag_is_ignored_by_commands_that_need_no_agent(socket, command, capsys):
    assert main(command.split()) == 0
    expected = capsys.readouterr()
    assert main([*socket, *command.split()]) == 0
    assert capsys.readouterr() == expected


def test_leading_socket_flag_sets_the_socket_shown_by_config_show(tmp_path, capsys):
    assert main(["--socket", "/run/other.sock", "config", "show", "--config", str(tmp_path)]) == 0
    assert "/run/other.sock" in capsys.readouterr().out


def test_system_install_rejects_the_socket_flag_and_names_the_setting_to_use(capsys):
    assert main(["--socket", "/run/other.sock", "system", "install", "--dry-run"]) == 2
    assert "api.socket" in capsys.readouterr().err

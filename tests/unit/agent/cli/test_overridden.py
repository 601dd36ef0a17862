"""No command drops a condition in silence when its flag is repeated."""

import pytest
from shoal.agent.cli import main
from shoal.agent.cli.command import command_of
from shoal.agent.cli.table import COMMANDS

CONDITIONS = ("--require", "--selector", "--spread", "--anti-affinity")


def test_every_command_declares_its_conditions():
    for name in COMMANDS:
        parser = command_of(name).parser(name)
        assert parser.conditions >= parser.options_by_word().keys() & CONDITIONS, name


@pytest.mark.parametrize("flag", CONDITIONS)
def test_the_dropped_value_is_named(flag, capsys, tmp_path):
    def warnings(*words):
        main(["find", *words, "--socket", str(tmp_path)])
        return [line.partition(";")[0] for line in capsys.readouterr().err.splitlines() if line.startswith("warning")]

    assert warnings(flag, "a", f"{flag}=b") == [f"warning: only {flag} b counts, and not 'a'"]
    assert warnings(flag, "a", flag, "a", "--avoid", "a", "--avoid", "b", "--count", "1", "--count", "2") == []

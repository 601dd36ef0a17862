"""No command drops a condition in silence when its flag is repeated."""

import pytest
from shoal.agent.cli import main
from shoal.agent.cli.command import command_of
from shoal.agent.cli.overridden import repeated_option_warnings
from shoal.agent.cli.parser import REPEATABLE
from shoal.agent.cli.table import COMMANDS

CONDITIONS = ("--require", "--selector", "--spread", "--anti-affinity", "--gpu-memory", "--sort")
# The flags of commands that select nodes, for which the last value may win in silence: they restrict no nodes.
NO_CONDITIONS = {
    "--class", "--columns", "--context", "--copies", "--count", "--file", "--id", "--interval", "--key", "--limit",
    "--members", "--note", "--output", "--pick", "--prefer-local", "--rank", "--score", "--seed", "--slots", "--socket",
    "--strategy", "--time", "--timeout", "--ttl",
}  # fmt: skip
# These commands warn of every repeated flag.
JOB_COMMANDS = ("exec", "submit", "supervise")


@pytest.mark.parametrize("name", [name for name in COMMANDS if name not in JOB_COMMANDS])
def test_every_flag_that_selects_nodes_warns_when_it_is_repeated(name):
    parser = command_of(name).parser(name)
    actions = parser.options_by_name().values()
    if not any(action.metavar in ("REQ", "SEL") for action in actions):
        assert not parser.options_by_name().keys() & CONDITIONS
        return
    single = (action for action in actions if action.nargs is None and not isinstance(action, REPEATABLE))
    for flag in {action.option_strings[-1] for action in single} - NO_CONDITIONS:
        assert list(repeated_option_warnings(parser, [flag, "a", flag, "b"], only_constraints=True)), flag


@pytest.mark.parametrize("flag", CONDITIONS)
def test_repeated_flag_warning_names_the_overridden_value(flag, capsys, tmp_path):
    def warnings(*words):
        main(["find", *words, "--socket", str(tmp_path)])
        return [line.partition(";")[0] for line in capsys.readouterr().err.splitlines() if line.startswith("warning")]

    assert warnings(flag, "a", f"{flag}=b") == [f"warning: only {flag} b counts, and not 'a'"]
    assert warnings(flag, "a", flag, "a", "--avoid", "a", "--avoid", "b", "--count", "1", "--count", "2") == []


@pytest.mark.parametrize(("flag", "is_one_a_node"), [("--nodes", True), ("-N", True), ("--ntasks", False)])
def test_exec_with_the_nodes_flag_suggests_copies_with_strict_spread(flag, is_one_a_node, capsys):
    with pytest.raises(SystemExit):
        main(["exec", flag, "2", "--", "true"])
    assert ("--copies N --strategy strict_spread" in capsys.readouterr().err) == is_one_a_node


def test_supervise_with_the_nodes_flag_suggests_count_with_anti_affinity(capsys):
    with pytest.raises(SystemExit):
        main(["supervise", "web", "--nodes", "2", "--", "true"])
    assert "--count N --anti-affinity node.name" in capsys.readouterr().err

"""The command line refuses a comma beside an alternative, and shows both readings."""

import pytest
from shoal.agent.cli.entry import main
from shoal.agent.cli.precedence import refuse_comma_beside_alternative
from shoal.agent.errors import BadRequirement
from shoal.capabilities import parse_requirement

UNCLEAR = "gpu_nvidia, zone=a | zone=b"


@pytest.mark.parametrize(
    ("text", "all_hold", "one_holds"),
    [
        (UNCLEAR, "gpu_nvidia, (zone=a | zone=b)", "(gpu_nvidia, zone=a) | zone=b"),
        ("a OR b,c in (x, y)||d", "(a OR b), (c in (x, y)||d)", "a | (b,c in (x, y)) | d"),
        ('a="x"or b, c', '(a="x"or b), c', 'a="x" | (b, c)'),
        ("-5:a, b | c", "-5:a, (b | c)", "-5:(a, b) | c"),
    ],
)
def test_refusal_shows_both_readings_which_are_accepted(text, all_hold, one_holds):
    with pytest.raises(BadRequirement) as refused:
        refuse_comma_beside_alternative(text)
    assert refused.value.hint == f"write {all_hold}, or {one_holds}"
    refuse_comma_beside_alternative(all_hold, one_holds)
    assert len({parse_requirement(each.removeprefix("-5:")) for each in (all_hold, one_holds)}) == 2


@pytest.mark.parametrize(
    "text",
    [
        "(a, b | c)", "a and b | c", "a in (x, y) | b", "gpu[mig, unified] or b", "ram_mb>=1,5GiB | b", 'a="x, y" | b',
        "a='x | y', b", r'a="x\" | y", b', "state = or , b", "a, order, color", "a, or",
    ],
)  # fmt: skip
def test_requirement_with_one_reading_is_accepted(text):
    parse_requirement(text)
    refuse_comma_beside_alternative(text)


@pytest.mark.parametrize(
    "words",
    [
        ["find", UNCLEAR],
        ["find", "--require", "x", "--require", UNCLEAR],
        ["find", "--fallback", UNCLEAR],
        ["place", "--prefer", f"5:{UNCLEAR}"],
        ["members", UNCLEAR],
        ["gpus", UNCLEAR],
        ["wait", "--require", UNCLEAR],
        ["exec", "--require", UNCLEAR, "--", "true"],
        ["submit", "--require", UNCLEAR, "--", "true"],
    ],
    ids=" ".join,
)
def test_each_command_refuses_before_it_asks_the_agent(words, tmp_path, capsys):
    assert main(["--socket", str(tmp_path / "none"), *words]) == BadRequirement.exit_code
    assert "gpu_nvidia, (zone=a | zone=b)" in capsys.readouterr().err

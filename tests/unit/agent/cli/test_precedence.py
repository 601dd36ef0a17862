"""The command line refuses a comma beside an alternative, and others get a warning. Both show the two readings."""

import contextlib

import pytest
from shoal.agent.cli.entry import main
from shoal.agent.cli.precedence import refuse_comma_beside_alternative
from shoal.agent.client import logged_warnings
from shoal.agent.client.client import Client
from shoal.agent.client.requests import requirement_to_text
from shoal.agent.errors import BadRequirement, Unreachable
from shoal.agent.jobs.model.options import parse_job_options
from shoal.capabilities import parse_requirement
from shoal.placement import Task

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


READINGS = ("(gpu_nvidia, zone=a) | zone=b", "gpu_nvidia, (zone=a | zone=b)")


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.find(UNCLEAR),
        lambda client: client.members(UNCLEAR),
        lambda client: client.find(options={"fallbacks": [UNCLEAR]}),
        lambda client: client.place("work", options={"prefer": [{"requirement": UNCLEAR}]}),
        lambda client: client.place({"requirement": UNCLEAR}),
        lambda client: client.place(Task(requirement=UNCLEAR), require="ssd"),
        lambda client: client.reserve(require=UNCLEAR, cpus=1).__enter__(),
        lambda _: parse_job_options(["true"], require=UNCLEAR),
    ],
)
def test_program_is_warned_once_with_both_readings(call, tmp_path, caplog):
    logged_warnings._log_warning_once.cache_clear()
    for _ in range(2):
        with contextlib.suppress(Unreachable):
            call(Client(tmp_path / "none"))
    (warning,) = caplog.messages
    assert all(reading in warning for reading in READINGS)


def test_requirement_object_gets_no_warning(caplog):
    logged_warnings._log_warning_once.cache_clear()
    requirement_to_text(requirement_to_text(parse_requirement(f"ssd, ({UNCLEAR})")))
    requirement_to_text(requirement_to_text(parse_requirement(UNCLEAR)))
    assert caplog.messages == []


@pytest.mark.parametrize("lines", ['requirement = "{}"', 'description = "work"\noptions.fallbacks = ["{}"]'])
def test_task_file_is_sent_after_a_warning_with_both_readings(lines, tmp_path, capsys):
    (tmp_path / "task.toml").write_text(lines.format(UNCLEAR))
    assert main(["--socket", str(tmp_path / "none"), "place", str(tmp_path / "task.toml")]) == Unreachable.exit_code
    warning = capsys.readouterr().err.splitlines()[0]
    assert all(text in warning for text in ("warning: ", "task.toml", *READINGS))

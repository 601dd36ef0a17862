"""The stored lines of `--install`. `tests/system/queue/test_systemd.py` runs them under a real systemd."""

import os
import subprocess
import sys

import pytest
from shoal.agent.cli.installing import running
from shoal.agent.cli.installing.installed_command import CommandRevision, CommandStack, InstalledCommand
from shoal.agent.cli.installing.unit import UserUnit
from shoal.agent.errors import BadConfiguration

# As release 0.5.0 writes it, with a field of a later one.
STORED = b"""{"format": 1, "given_up": 4, "lines": [{"token": "t", "words": ["supervise", "\\udcff"], "directory": "/w",
"variables": {"A": "b"}, "umask": 18, "limits": {}, "groups": [7], "is_trial": false, "later": 1,
"revision": {"number": 3, "digest": "d", "count": 2, "restart": 1, "needs_proof": false}}]}"""


def line(number, **more):
    revision = CommandRevision(number=number, digest=f"d{number}", count=1, needs_proof=True)
    return InstalledCommand(token=f"t{number}", words=[], directory="/", variables={}, revision=revision).replace(
        **more
    )


def numbers(stack):
    return [each.revision.number for each in stack.lines]


def test_command_stack_rolls_back_one_entry_on_failure_and_drops_older_entries_on_success():
    stack = (
        CommandStack()
        .with_command_pushed(line(1))
        .with_current_marked_working()
        .with_command_pushed(line(2))
        .with_command_pushed(line(3))
        .with_command_pushed(line(3, token="again"))
    )
    assert (numbers(stack.with_current_rolled_back()), stack.with_current_rolled_back().current.is_trial) == (
        [1, 2],
        True,
    )
    assert (
        numbers(stack.with_current_rolled_back().with_current_rolled_back()),
        stack.with_current_rolled_back().with_current_rolled_back().given_up,
    ) == ([1], 3)
    (proven,) = stack.with_current_marked_working().lines
    assert (proven.token, proven.is_trial, proven.revision.needs_proof) == ("again", False, False)


def test_only_an_identical_verified_proxy_command_needs_no_restart():
    proxy = line(1, words=["proxy", "chat"], revision=None)
    stack = CommandStack().with_command_pushed(proxy).with_current_marked_working()
    assert stack.is_current_and_known_to_work(proxy.replace(token="next", variables={"PWD": "/tmp"}))
    assert not stack.is_current_and_known_to_work(proxy.replace(words=["proxy", "chat", "embed"]))
    assert not stack.is_current_and_known_to_work(proxy.replace(variables={"SHOAL_API_SOCKET": "/other"}))
    assert not CommandStack().with_command_pushed(proxy).is_current_and_known_to_work(proxy)
    assert (
        not CommandStack()
        .with_command_pushed(line(1))
        .with_current_marked_working()
        .is_current_and_known_to_work(line(1))
    )


def test_stored_command_stack_round_trips_through_json():
    stack = CommandStack.from_json(STORED, "f")
    assert (stack.given_up, stack.current.revision) == (4, CommandRevision(number=3, digest="d", count=2, restart=1))
    assert os.fsencode(stack.current.words[1]) == b"\xff"
    assert CommandStack.from_json(stack.to_json().encode(), "f") == stack


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (STORED[:-9], "damaged"),
        (b"[]", "damaged"),
        (STORED.replace(b"words", b"w"), "words"),
        (STORED.replace(b'"supervise"', b"2"), r"lines\[0\].words\[0\] must be text in quotes"),
        (STORED.replace(b'"b"', b"null"), r"variables\[A\] must be text"),
        (STORED.replace(b"3", b'"3"'), "revision.number must be a whole number"),
        (STORED.replace(b"false", b'"false"'), "must be true or false"),
        (b'{"format": 2}', "later"),
        (b'{"format": "1"}', "format is no whole number"),
        (b'{"format": 1}', "damaged"),
    ],
)
def test_invalid_command_file_is_rejected_with_the_reason(data, why):
    with pytest.raises(BadConfiguration, match=why):
        CommandStack.from_json(data, "f")


def test_unit_rolls_back_only_its_own_command_and_only_after_a_final_failure(tmp_path):
    unit = UserUnit(tmp_path / "unit")
    unit.store_commands(CommandStack(lines=[line(1), line(2), line(3)]))
    replaced, at_boot, failed = (running.UnitRun(unit, line(number)) for number in (2, 3, 3))
    replaced.failure_is_final = failed.failure_is_final = True
    replaced.mark_command_as_working()
    replaced.handle_command_failure(1)
    at_boot.handle_command_failure(1)
    assert numbers(unit.read_commands()) == [1, 2, 3]
    assert (replaced.has_earlier_command(), failed.has_earlier_command()) == (False, True)
    failed.handle_command_failure(1)
    assert numbers(unit.read_commands()) == [1, 2]
    assert [path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")] == [0, 0]


def test_installed_command_runs_with_its_stored_directory_and_environment(tmp_path):
    (tmp_path / "plain").touch()
    stored = line(1, words=["members"], directory=str(tmp_path), variables={"SHOAL_API_SOCKET": "plain"})
    UserUnit(tmp_path).store_commands(CommandStack(lines=[stored]))
    start = [sys.executable, "-m", "shoal.agent.cli", "--run-installed", tmp_path]
    done = subprocess.run(start, capture_output=True, text=True, check=False)
    assert (done.returncode, "plain: the path is not a socket" in done.stderr) == (69, True)


def test_verified_command_stays_in_the_stack_when_the_same_command_is_installed_again():
    first, same, other = (line(1, words=[word], revision=None) for word in "aab")
    stack = (
        CommandStack()
        .with_command_pushed(first)
        .with_current_marked_working()
        .with_command_pushed(same)
        .with_command_pushed(other)
        .with_command_pushed(same)
    )
    assert [(each.words, each.is_trial) for each in stack.lines] == [(["a"], False), (["b"], True), (["a"], True)]
    assert stack.with_current_rolled_back().given_up == 0


def test_stored_revision_without_the_newer_fields_defaults_to_verified_and_no_restart():
    stored = STORED.replace(b', "restart": 1, "needs_proof": false', b"")
    revision = CommandStack.from_json(stored, "f").current.revision
    assert (revision.restart, revision.needs_proof) == (0, False)

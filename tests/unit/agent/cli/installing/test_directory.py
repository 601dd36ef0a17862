"""`supervise --cwd` replaces no worker by itself, so installing another directory gives a warning."""

import pytest
from shoal.agent.cli.commands.jobs.supervise import _warnings_if_working_directory_changes
from shoal.agent.cli.installing.installed_command import CommandRevision, CommandStack, InstalledCommand
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.supervision.command import command_digest


def test_working_directory_does_not_affect_the_command_digest():
    job = JobOptions(command=["serve"])
    assert command_digest(job.replace(cwd="/srv"), []) == command_digest(job, [])


@pytest.mark.parametrize(
    ("installed", "cwd", "warns"),
    [
        ("--cwd /a x", "/a", False),
        ("--cwd=a x", "/old/a", False),
        ("--cwd /a x", "/b", True),
        ("x --cwd /a", "/a", True),
    ],
)
def test_installing_with_a_different_working_directory_gives_a_warning(installed, cwd, warns):
    line = InstalledCommand(token="", words=["supervise", "web", *installed.split()], directory="/old", variables={})
    revision = CommandRevision(number=1, digest="", count=1)
    assert bool(_warnings_if_working_directory_changes(CommandStack(lines=[line]), revision, cwd)) == warns

"""Which script of a command is compared with a node's copy, and when a difference counts."""

import os
import shlex

import pytest
from shoal.agent.errors import Refused
from shoal.agent.jobs.keeper import started_script
from shoal.agent.jobs.model.spec import CopyLaunch, JobTerms
from shoal.agent.jobs.system.mounts import is_shared, parse_mountinfo


@pytest.fixture
def folder(tmp_path):
    (folder := tmp_path / "project").mkdir()
    for name, text in {"a.py": "", "b.py": "", "run": "#!/bin/sh", "binary": "\x7fELF", "../outer.py": ""}.items():
        (folder / name).write_text(text)
    return folder


@pytest.mark.parametrize(
    ("command", "script"),
    [
        ("python3.14 -u -X dev a.py b.py", "a.py"),
        ("env A=1 /usr/bin/python a.py", "a.py"),
        ("timeout 9 nice -n 5 python a.py", "a.py"),
        ("uv run --with torch a.py", "a.py"),
        ("torchrun --nproc-per-node 2 a.py", "a.py"),
        ("bash -e run a.py", "run"),
        ("./run a.py", "./run"),
        *((command, "") for command in ("./binary a.py", "cat a.py", "sh -ec 'python a.py' a.py", "uv add a.py")),
        *((command, "") for command in ("python -m black a.py", "perl -pi -e 1 a.py", "python absent.py a.py")),
        ("python ../outer.py", ""),
    ],
)
def test_only_the_script_that_runs_is_checked(folder, command, script):
    words = [*map(os.fsencode, shlex.split(command))]
    assert started_script.find_started_script(words, bytes(folder)) == script.encode()


def test_the_submitted_and_the_present_text_pass_and_so_does_a_network_folder(folder, monkeypatch):
    def check(text):
        (folder / "a.py").write_text(text)
        started_script.check_started_script(launch, terms)

    words = [b"python", b"a.py"]
    launch = CopyLaunch(directory=bytes(folder), assigned={b"SHOAL_NODE": b"beta"})
    terms = started_script.with_started_script(JobTerms(), words, bytes(folder))
    (folder / "a.py").write_text("edited")
    terms = started_script.with_present_script(terms, bytes(folder))
    check("")
    check("edited")
    with pytest.raises(Refused, match=r"a\.py on beta differs from yours; --send \."):
        check("stale")
    assert started_script.with_started_script(JobTerms(publish="web"), words, bytes(folder)).started_script is None
    monkeypatch.setattr(started_script, "is_on_network_file_system", lambda _: True)
    check("stale")
    assert started_script.with_started_script(JobTerms(), words, bytes(folder)).started_script is None


def test_a_program_of_a_virtual_environment_is_not_checked(folder):
    def checked():
        return started_script.with_started_script(JobTerms(), [b"env/bin/tool"], bytes(folder)).started_script

    (folder / "env/bin").mkdir(parents=True)
    (folder / "env/bin/tool").write_text("#!/usr/bin/python3")
    assert checked() == b"env/bin/tool"
    (folder / "env/pyvenv.cfg").touch()
    assert checked() is None


def test_the_innermost_mount_says_whether_a_folder_is_shared():
    types = {
        "/": "ext4",
        "/home": "nfs4",
        "/home/ann/own\\040disk": "xfs",
        "/pool": "fuse.mergerfs",
        "/s": "fuse.sshfs",
    }
    entries = parse_mountinfo(
        "".join(f"1 1 0:1 / {point} rw shared:1 - {kind} x rw\n" for point, kind in types.items()).encode()
    )
    mounts = [(entry.point, entry.kind) for entry in entries]
    paths = (b"/home", b"/home/ann", b"/s/a", b"/home2", b"/home/ann/own disk/p", b"/pool/a")
    assert [is_shared(path, mounts) for path in paths] == [True, True, True, False, False, False]

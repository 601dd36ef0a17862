"""The files that `shoal system install` writes below a root directory, and those that it does not change."""

import errno
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from shoal.agent.cli import entry
from shoal.agent.errors import Refused, ShoalError
from shoal.agent.service import installer as installing
from shoal.agent.service.installer import Installer, check_service_user_can_run
from shoal.agent.service.service_files import JOB_SHUTDOWN_FILES, build_service_files

DOCUMENTS = {"shoal.1": "page", "shoal.toml.5": "page", "bash": "b", "zsh": "z", "fish": "f"}
UNITS, CONFIG = "etc/systemd/system", "etc/shoal/shoal.toml"
UNIT = f"{UNITS}/shoal.service"


@pytest.fixture
def lines():
    return []


@pytest.fixture
def installer(tmp_path, lines):
    return Installer(lines.append, tmp_path)


def files(program="/srv/venv/bin/shoal"):
    return build_service_files(Path(program), DOCUMENTS)


def below(root):
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("umask", [0, 0o077])
def test_install_writes_world_readable_files_and_is_idempotent(installer, tmp_path, lines, umask):
    old = os.umask(umask)
    try:
        installer.install(files())
    finally:
        os.umask(old)
    assert below(tmp_path) == {file.path for file in files()}
    assert {(tmp_path / file.path).stat().st_mode & 0o777 for file in files()} == {0o644}
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*") if path.is_dir()} == {0o755}
    assert all(line.startswith("written") for line in lines)
    lines.clear()
    installer.install(files())
    assert all(line.startswith("unchanged") for line in lines)


def test_install_syncs_each_file_to_disk_before_renaming_it_into_place(installer, tmp_path, monkeypatch):
    paths = [tmp_path / file.path for file in files()]
    flushed = []

    def fsync(descriptor):
        status = os.fstat(descriptor)
        assert status.st_ino not in {path.stat().st_ino for path in paths if path.exists()}
        if not os.path.isdir(descriptor):  # noqa: PTH112 - no path
            flushed.append((status.st_ino, status.st_size))

    monkeypatch.setattr(os, "fsync", fsync)
    installer.install(files())
    assert flushed == [(path.stat().st_ino, path.stat().st_size) for path in paths]


def test_reinstall_keeps_the_edited_config_but_replaces_the_unit_file(installer, tmp_path, lines):
    installer.install(files())
    (tmp_path / CONFIG).write_text("[node]\nname = 'mine'\n")
    (tmp_path / UNIT).write_text("of an older version")
    lines.clear()
    installer.install(files())
    assert (tmp_path / CONFIG).read_text() == "[node]\nname = 'mine'\n"
    assert "ExecStart=/srv/venv/bin/shoal run" in (tmp_path / UNIT).read_text()
    assert [line.split()[0] for line in lines if line.split(" (")[0].endswith((CONFIG, UNIT))] == ["replaced", "kept"]


def test_uninstall_removes_installed_files_but_keeps_config_and_custom_drop_ins(installer, tmp_path, lines):
    installer.install(files())
    own = tmp_path / UNITS / "shoal.service.d/50-own.conf"
    own.parent.mkdir()
    own.write_text("[Service]\nNice=5\n")
    (tmp_path / "var/lib/shoal").mkdir(parents=True)
    installer.uninstall()
    assert below(tmp_path) == {CONFIG, str(own.relative_to(tmp_path))}
    assert [line.split()[1] for line in lines[-2:]] == [str(tmp_path / "etc/shoal"), str(tmp_path / "var/lib/shoal")]
    installer.uninstall()


def test_uninstall_removes_a_drop_in_folder_only_if_it_is_empty(installer, tmp_path):
    installer.install(files())
    (tmp_path / UNITS / "user@.service.d/own.conf").touch()
    installer.uninstall()
    assert {path.name for path in (tmp_path / UNITS).rglob("*")} == {"user@.service.d", "own.conf"}


def test_dry_run_prints_the_same_lines_as_install_but_writes_no_files(tmp_path, lines):
    dry, done = Installer(lines.append, tmp_path, dry_run=True), []
    dry.install(files())
    assert below(tmp_path) == set()
    Installer(done.append, tmp_path).install(files())
    assert done == lines


def test_unit_files_use_the_given_program_path_in_execstart():
    paths = {file.path: file.content for file in files()}
    assert "\nExecStart=/srv/venv/bin/shoal run\n" in paths[UNIT]
    assert "\nExecStart=/srv/venv/bin/shoal wait --members ${MEMBERS}" in paths[f"{UNITS}/shoal-online.service"]


def test_program_that_the_service_user_cannot_access_is_rejected(tmp_path):
    program = tmp_path / "private" / "shoal"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    program.parent.chmod(0o700)
    with pytest.raises(Refused, match=r"cannot run .* is not accessible to other users") as caught:
        check_service_user_can_run(program)
    assert "/opt/shoal" in caught.value.hint


def test_a_python_in_a_private_folder_is_refused():
    with tempfile.TemporaryDirectory() as folder:
        top = Path(folder)
        top.chmod(0o755)
        (top / "home").mkdir(0o700)
        (top / "home/python").touch(0o755)
        (top / "python").symlink_to(top / "home/python")
        (top / "shoal").write_text(f"#!{top}/python -I\n")
        (top / "shoal").chmod(0o755)
        with pytest.raises(Refused, match=f"{top}/home is not accessible"):
            check_service_user_can_run(top / "shoal")
        (top / "home").chmod(0o755)
        check_service_user_can_run(top / "shoal")


def test_systemd_commands_are_skipped_for_an_alternate_root_or_a_dry_run(monkeypatch, tmp_path, lines):
    ran = []

    def run(command, **_):
        ran.append(command[0])
        return subprocess.CompletedProcess(command, 0 if len(ran) < 3 else 1, "", "no such thing")

    monkeypatch.setattr(installing, "_SYSTEMD_RUNTIME_DIRECTORY", tmp_path)
    monkeypatch.setattr(installing.subprocess, "run", run)
    Installer(lines.append, tmp_path).install([])
    Installer(lines.append, dry_run=True).install([])
    assert ran == []
    with pytest.raises(ShoalError, match="daemon-reload failed: no such thing"):
        Installer(lines.append).install([])
    assert ran == ["systemd-sysusers", "systemd-tmpfiles", "systemctl"]


@pytest.mark.parametrize("exists", [True, False])
def test_the_user_joins_the_group_kvm_only_where_it_exists(monkeypatch, tmp_path, lines, exists):
    monkeypatch.setattr(installing, "_SYSTEMD_RUNTIME_DIRECTORY", tmp_path)
    monkeypatch.setattr(installing.grp, "getgrnam", ({"kvm": None} if exists else {}).__getitem__)
    Installer(lines.append, dry_run=True).install([])
    assert ("ran        systemd-sysusers --inline 'm shoal kvm'" in lines) is exists


@pytest.mark.skipif(sys.platform != "linux", reason="systemd is Linux")
def test_install_with_root_flag_writes_man_pages_and_shell_completions(tmp_path, capsys):
    assert entry.main(["system", "install", "--root", str(tmp_path), "--program", "/opt/shoal/bin/shoal"]) == 0
    assert "systemctl enable --now shoal" in capsys.readouterr().out
    assert (tmp_path / "usr/local/share/man/man1/shoal.1").read_text().startswith(".TH")
    assert "complete -F _shoal shoal" in (tmp_path / "usr/local/share/bash-completion/completions/shoal").read_text()
    assert entry.main(["system", "uninstall", "--root", str(tmp_path)]) == 0
    assert below(tmp_path) == {CONFIG}
    assert entry.main(["system", "install", "--root", "relative"]) == 2


@pytest.mark.skipif(sys.platform != "linux", reason="systemd is Linux")
def test_system_install_refuses_to_run_over_a_distro_package_installation(tmp_path, capsys):
    command = ["system", "install", "--root", str(tmp_path), "--program", "/usr/bin/shoal"]
    assert entry.main([*command, "--package"]) == 0
    assert below(tmp_path) == {
        "usr/lib/systemd/system/shoal.service",
        "usr/lib/systemd/system/shoal-online.service",
        "usr/lib/systemd/system/shoal-shutdown.service",
        "usr/lib/systemd/system/session-.scope.d/shoal.conf",
        "usr/lib/systemd/system/user@.service.d/shoal.conf",
        "usr/lib/systemd/system/wg-quick@.service.d/shoal.conf",
        "usr/lib/systemd/system/mount.d/shoal.conf",
        "usr/lib/systemd/system/shoal-stay-up.target",
        "usr/lib/systemd/system/shoal.socket",
        "usr/lib/systemd/user/shoal-queue.service",
        "usr/lib/systemd/user/default.target.d/shoal.conf",
        "usr/lib/sysusers.d/shoal.conf",
        "usr/lib/tmpfiles.d/shoal.conf",
        "usr/share/man/man1/shoal.1",
        "usr/share/man/man5/shoal.toml.5",
        "usr/share/bash-completion/completions/shoal",
        "usr/share/zsh/vendor-completions/_shoal",
        "usr/share/fish/vendor_completions.d/shoal.fish",
    }
    for again in (command, ["system", "uninstall", "--root", str(tmp_path)]):
        assert entry.main(again) == 5
        assert "apt remove shoal" in capsys.readouterr().err


@pytest.fixture
def system(tmp_path):
    """Runs `shoal system` under `tmp_path`. Returns the contents of the administrator's unit files; a mask is empty."""
    if sys.platform != "linux":
        pytest.skip("systemd is Linux")

    def system(*words, code=0):
        assert entry.main(["system", *words, "--root", str(tmp_path)]) == code
        units = tmp_path / UNITS
        return {str(path.relative_to(units)): path.read_text() for path in units.rglob("*") if not path.is_dir()}

    return system


def test_agent_only_flag_omits_job_shutdown_units_until_with_jobs_is_passed(system, capsys):
    full = system("install")
    assert system("install", "--agent-only", "--dry-run") == full
    assert system("install", "--agent-only", "--with-jobs", code=2) == full
    lean = system("install", "--agent-only")
    assert set(lean) == {"shoal.service", "shoal-online.service", "shoal.socket"}
    assert "\nWants=network-online.target\n" in lean["shoal.service"]
    capsys.readouterr()
    assert system("install") == lean
    assert "killed before they have saved" in capsys.readouterr().out
    assert system("install", "--with-jobs") == system("install") == full
    assert "agent only" not in capsys.readouterr().out


def test_install_after_uninstall_does_not_remember_the_agent_only_flag(system):
    system("install", "--agent-only")
    assert system("uninstall") == {}
    assert set(JOB_SHUTDOWN_FILES) < set(system("install"))


def test_agent_only_flag_masks_the_job_units_of_a_distro_package(system, tmp_path):
    system("install", "--package")
    packaged = below(tmp_path)
    assert system("install", "--agent-only", "--dry-run") == {}
    assert (
        system("install", "--agent-only") == system("install", "--agent-only") == dict.fromkeys(JOB_SHUTDOWN_FILES, "")
    )
    assert system("install", "--with-jobs") == {}
    assert below(tmp_path) == packaged
    system("install", "--agent-only")
    shutil.rmtree(tmp_path / "usr")
    assert set(system("install")).isdisjoint(JOB_SHUTDOWN_FILES)


def test_an_administrators_copy_of_a_packaged_unit_is_neither_masked_nor_removed(system, tmp_path):
    system("install", "--package")
    (tmp_path / UNITS).mkdir(parents=True)
    (tmp_path / UNITS / "shoal-stay-up.target").write_text("mine")
    assert system("install", "--agent-only", code=5) == {"shoal-stay-up.target": "mine"}
    assert system("install", "--with-jobs") == {"shoal-stay-up.target": "mine"}


def test_with_jobs_flag_is_rejected_if_the_package_lacks_the_job_units(system, capsys):
    system("install", "--package", "--agent-only")
    system("install", "--with-jobs", code=5)
    assert "built without --agent-only" in capsys.readouterr().err


def test_permission_error_while_masking_a_unit_names_the_unit_file(tmp_path, monkeypatch):
    def refuse(link, target):
        raise PermissionError(errno.EACCES, "Permission denied", target, None, str(link))

    monkeypatch.setattr(Path, "symlink_to", refuse)
    with pytest.raises(ShoalError, match=r"shoal-shutdown\.service: Permission denied"):
        Installer(print, root=tmp_path).mask_job_shutdown_files()

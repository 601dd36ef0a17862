"""Today's `shoal system install` and `uninstall` handle the files that an earlier release has installed."""

import os
import subprocess
import sys

import pytest
from forked_agent import run_forked
from releases import TODAY, python, since

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd is Linux")

# 0.12.0 was the first release to install the shutdown unit, and drop-ins for the units of others.
WITH_DROP_INS = since(0, 12)
CONFIG = "etc/shoal/shoal.toml"


def system(release, root, *words):
    words = "system", *words, "--root", root
    if release == TODAY:
        done = run_forked(words, dict(os.environ))
        assert done.returncode == 0, done.stderr
    else:
        subprocess.run([*python(release), "-m", "shoal.agent.cli", *words], check=True, stdout=subprocess.DEVNULL)


def install(release, root):
    system(release, root, "install", "--program", "/opt/shoal/bin/shoal")


def files(root):
    return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("release", WITH_DROP_INS)
def test_install_replaces_the_old_files_and_keeps_those_of_the_administrator(tmp_path, release):
    fresh, upgraded = tmp_path / "fresh", tmp_path / "upgraded"
    install(TODAY, fresh)
    install(release, upgraded)
    own = {
        CONFIG: "[node]\nname = 'mine'\n",
        "etc/systemd/system/shoal-shutdown.service.d/override.conf": "[Service]\nTimeoutStopSec=30\n",
    }
    for path, text in own.items():
        (upgraded / path).parent.mkdir(exist_ok=True)
        (upgraded / path).write_text(text)
    install(TODAY, upgraded)
    assert files(upgraded) == files(fresh) | own
    # 0.13.0 ordered the VPNs directly before the shutdown unit, which then waited for their start.
    assert "shoal-shutdown" not in files(upgraded)["etc/systemd/system/wg-quick@.service.d/shoal.conf"]
    system(TODAY, upgraded, "uninstall")
    assert files(upgraded) == own
    assert [path.name for path in (upgraded / "etc/systemd/system").iterdir()] == ["shoal-shutdown.service.d"]


@pytest.mark.parametrize("release", WITH_DROP_INS)
def test_uninstall_removes_the_old_units_and_drop_ins(tmp_path, release):
    install(release, tmp_path)
    units = tmp_path / "etc/systemd/system"
    assert (units / "session-.scope.d/shoal.conf").exists()
    system(TODAY, tmp_path, "uninstall")
    assert list(files(tmp_path)) == [CONFIG]
    assert list(units.iterdir()) == []

"""What `--install` leaves in a home: how a release writes it for the record, and how a test puts it into a home again.

The commands see a machine of their own, in a mount namespace, whose `systemctl` starts a unit once.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import scene
import stored_jobs
from job_processes import kill_all
from releases import TODAY, unpacked

from tests.system.conftest import PATIENCE, wait_until

MACHINE = "0123456789abcdef0123456789abcdef"
FOLDERS, UNITS = Path(".local/state/shoal/installed", MACHINE), Path(".config/systemd/user")
# What a record has in place of the paths and ports of its day.
_HOME, _PYTHON = "/home/ann", "/usr/bin/python3"
PORTS = {"proxy": 20901, "publish": 20902}
_SYSTEMCTL = f"""#!/bin/sh
for unit; do :; done
unit=${{unit%.service}}
case $2 in
    restart) setsid sh "$HOME/{FOLDERS}/$unit/start" >>"$HOME/journal" 2>&1 & echo $! >"$HOME/$unit.pid" ;;
esac
"""
_MOUNTS = 'for path in /run /etc/passwd /etc/machine-id; do mount --bind "${path##*/}" $path || exit; done; exec "$@"'
_WORKER = """cd ../work/.. || exit; echo "$MINE $(umask)" >>ran; until [ -e "$1" ]; do sleep 0.1; done
exec ./python -Sm http.server -b 127.0.0.1 "$0"
"""


def _supervise(script, *arguments):
    options = "--install", "--count", "1", "--gpus", "1", "--cwd", "work"  # records before 0.10.0 have no --cwd
    return "supervise", "web", *options, "--", "sh", "-c", script, *arguments


@contextlib.contextmanager
def new_home(agent):
    with stored_jobs.new_home() as home:
        (home / "agent.sock").symlink_to(agent.socket)
        (home / "machine-id").write_text(f"{MACHINE}\n")
        (home / "passwd").write_text(f"root:x:0:0::{home}:/bin/sh\n")
        for folder in ("bin", "work", "run/systemd/system", "run/user/0", UNITS / "default.target.wants"):
            (home / folder).mkdir(parents=True)
        for name, text in (("systemctl", _SYSTEMCTL), ("loginctl", "#!/bin/sh\n")):
            (home / "bin" / name).write_text(text)
            (home / "bin" / name).chmod(0o755)
        yield home


def start(release, home, *words):
    """Starts a command as root on the machine of a home, with few variables, since a line stores them all."""
    site = {} if release == TODAY else {"PYTHONPATH": str(home / "site")}
    own = {"HOME": str(home), "XDG_STATE_HOME": str(home), "SHOAL_API_SOCKET": str(home / "agent.sock")}
    return subprocess.Popen(
        [shutil.which("unshare"), "-m", "sh", "-c", _MOUNTS, "sh", sys.executable, "-m", "shoal.agent.cli", *words],
        env={"PATH": f"{home}/bin:{os.defpath}", "MINE": "mine", **own, **site},
        cwd=home,
        umask=0o027,
    )


def record(release, agent):
    """Writes the folder `installed` of a release. It needs root. `agent`: one of that release with two free GPUs.

    The supervisor has a proven line, has given up the next, and has a third on trial, which serves once `go` exists.
    """
    with new_home(agent) as home, contextlib.ExitStack() as stack:
        stack.callback(kill_all, home)
        (home / "site").symlink_to(unpacked(release))
        server = [sys.executable, "-Sm", "http.server", "-b", "127.0.0.1", str(PORTS["publish"])]
        stack.callback(stack.enter_context(subprocess.Popen(server, cwd=home / "empty")).kill)
        for code, words in (
            (0, ("publish", "old", "--install", "--port", str(PORTS["publish"]))),
            (0, ("proxy", "web", "--install", "--listen", f"127.0.0.1:{PORTS['proxy']}")),
            (0, _supervise(_WORKER, "{port}", "empty")),
            (1, _supervise("exit 7", "{port}")),
        ):
            with contextlib.suppress(OSError):
                os.kill(int((home / f"shoal-{words[0]}-web.pid").read_text()), signal.SIGTERM)
            assert start(release, home, *words).wait(4 * PATIENCE) == code, words
        (home / "ran").unlink()
        stack.callback(start(release, home, *_supervise(_WORKER, "{port}", "go")).kill)
        wait_until((home / "ran").exists, "the worker on trial")

        folder = scene.HERE / release / "installed"
        shutil.rmtree(folder, ignore_errors=True)
        for unit in (home / FOLDERS).iterdir():
            (folder / unit.name).mkdir(parents=True)
            for file in (*unit.iterdir(), home / UNITS / f"{unit.name}.service"):
                text = file.read_text().replace(str(home), _HOME).replace(sys.executable, _PYTHON)
                (folder / unit.name / file.name).write_text(text)


def install(release, home, ports):
    """Copies the folder `installed` of a release into a home. Returns the `ExecStart` of each unit, by its name."""
    starts = {}
    for unit in (scene.HERE / release / "installed").iterdir():
        (home / FOLDERS / unit.name).mkdir(0o700, parents=True)
        for file in unit.iterdir():
            text = file.read_text().replace(_HOME, str(home)).replace(_PYTHON, sys.executable)
            for kind, port in ports.items():
                text = text.replace(f'{PORTS[kind]}"', f'{port}"')
            (home / (UNITS if file.suffix == ".service" else FOLDERS / unit.name) / file.name).write_text(text)
        text = (home / UNITS / f"{unit.name}.service").read_text()
        line = text.partition("ExecStart=")[2].splitlines()[0]
        starts[unit.name] = shlex.split(line.replace("%h", str(home)).replace("%m", MACHINE).replace("%N", unit.name))
    return starts


def stored(home, unit):
    return json.loads((home / FOLDERS / unit / "lines.json").read_text())

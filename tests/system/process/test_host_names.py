"""Agents on hosts whose names are not valid node names: they run under a readable name."""

import shutil
import subprocess
import sys

import pytest

# `unshare --uts` gives the agent another host name. An installer or an attacker may have set such bytes.
NAMES = {
    b"b\xe9b\xe9-pc": "b-b-pc",
    b"-o": None,
    b"a\x1b[31mred": "a-31mred",
    b"$(touch PWNED)": "touch-PWNED",
    b"\xff\xfe": None,
}


RENAMED = """
import os, socket, sys
socket.sethostname(sys.argv[1].encode("latin-1"))
os.execv(sys.argv[2], sys.argv[2:])
"""


def _why_not():
    if shutil.which("unshare") is None:
        return "unshare is not installed"
    done = subprocess.run(["unshare", "--uts", "true"], capture_output=True, check=False)
    return "" if done.returncode == 0 else "a namespace for the host name needs root"


@pytest.mark.parametrize("host", NAMES)
def test_agent_starts_under_a_sanitised_name_when_the_host_name_is_invalid(agents, shoal, host):
    if why := _why_not():
        pytest.skip(why)
    one = agents("one", node={"name": "", "state_dir": ""}, detect={"enabled": True})
    one.within = ("unshare", "--uts", sys.executable, "-c", RENAMED, host.decode("latin-1"))
    one.start().ready()
    status = one.status()
    wanted = NAMES[host] or f"unnamed-{status['node_id'][:8]}"
    assert status["name"] == wanted
    assert shoal("show", wanted, agent=one).returncode == 0
    log = one.output()
    assert "node.bad_host_name" in log
    assert log.replace("\n", "").isprintable()
    assert one.stop() == 0

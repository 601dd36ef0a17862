"""Each way in which OpenSSH refuses a login in the background. The servers speak on pipes, so no port is opened."""

import os
import shutil
import subprocess
from pathlib import Path

import network_lab
import pytest
from shoal.agent.jobs import RUNNER_FLAG
from shoal.agent.jobs.system import events, ssh

SSHD = "/usr/sbin/sshd"
pytestmark = pytest.mark.root
# The server sees a /run of its own, for its empty directory, and an /etc/passwd with the user `guest`.
SERVER = """#!/bin/sh
exec unshare -m sh -c 'mount -t tmpfs none /run && mkdir /run/sshd && mount --bind "$1/passwd" /etc/passwd &&
exec {sshd} -i -f "$1/sshd_config" -E "$1/log"' sh {folder}
"""


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    if why := network_lab.why_not() or (None if shutil.which(SSHD) else "needs openssh-server"):
        pytest.skip(why)
    folder = tmp_path_factory.mktemp("keys")
    for name, phrase in (("host", ""), ("right", ""), ("wrong", ""), ("locked", "secret")):
        subprocess.run(["ssh-keygen", "-q", "-a1", "-t", "ed25519", "-N", phrase, "-f", folder / name], check=True)
    (folder / "known_hosts").write_text(f"* {(folder / 'host.pub').read_text()}")
    (folder / "allowed").write_text((folder / "right.pub").read_text() + (folder / "locked.pub").read_text())
    return folder


@pytest.fixture
def log_in(keys, tmp_path):
    """Returns why the login at a host failed, and the server's log."""

    def log_in(host, identities, client="", server=""):
        (tmp_path / "passwd").write_text("root:*:0:0::/:/bin/sh\n" + Path("/etc/passwd").read_text().partition("\n")[2])
        (tmp_path / "server").write_text(SERVER.format(sshd=SSHD, folder=tmp_path))
        (tmp_path / "server").chmod(0o755)
        (tmp_path / "sshd_config").write_text(
            f"{server}\nHostKey {keys}/host\nAuthorizedKeysFile {keys}/allowed\nStrictModes no\nUsePAM no\n"
            "PermitRootLogin yes\nAllowTcpForwarding no\nKexAlgorithms curve25519-sha256\n"
        )
        (tmp_path / "config").write_text(
            f"{client}\nHost direct\nProxyCommand {tmp_path}/server\nHost jumped\nProxyJump direct\n"
            f"Host proxied\nProxyCommand ssh -F {tmp_path}/config -W %h:%p direct\n"
            f"Host *\nIdentityAgent none\nUserKnownHostsFile {keys}/known_hosts\n"
            + "".join(f"IdentityFile {keys}/{name}\n" for name in identities)
        )
        variables = {b"PATH": os.environb[b"PATH"], b"SHOAL_SSH": os.fsencode(f"ssh -F {tmp_path}/config")}
        connection = ssh.SshProcess(ssh.SshEnvironment(variables=variables, directory=b"/"), host, RUNNER_FLAG)
        assert connection.await_greeting("") is None
        events.close_descriptors(connection.read_fd, connection.write_fd)
        return connection.failure_reason(), (tmp_path / "log").read_text()

    return log_in


@pytest.mark.parametrize("host", ["direct", "jumped", "proxied"])
@pytest.mark.parametrize(
    ("client", "server"),
    [("", ""), ("", "PasswordAuthentication no"), ("", "MaxAuthTries 1"), ("UserKnownHostsFile /dev/null", "")],
    ids=["offers a password", "keys only", "too many tries", "unknown host"],
)
def test_ssh_login_refusal_is_recognised_and_no_password_is_sent(log_in, host, client, server):
    failure, log = log_in(host, ["wrong"], client, server)
    assert ssh.is_login_denied(failure), failure
    assert "Failed password" not in log


def test_jump_host_login_skips_a_passphrase_protected_key_and_uses_the_next_key(log_in):
    assert "Accepted publickey" in log_in("jumped", ["locked", "right"])[1]

"""`exec` and `doctor` through a real OpenSSH server, between two network namespaces, with its own keys and files."""

import contextlib
import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import network_lab
import psutil
import pytest

SSHD = "/usr/sbin/sshd"
PORT = 2222
pytestmark = pytest.mark.root
# The server sees a /run of its own, for its empty directory, and a copy of /etc/passwd that sets home and shell.
SERVER = 'mount -t tmpfs none /run && mkdir /run/sshd && mount --bind "$1/passwd" /etc/passwd && exec "$0" -De -f "$2"'


class Server:
    def __init__(self, lab, host):
        self.home = lab.directory / "login"
        self.home.mkdir()
        self._host, self._config = host, self.home / "ssh_config"
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.home / key], check=True)
        (self.home / "known_hosts").write_text(f"[{host.v4}]:{PORT} {(self.home / 'host.pub').read_text()}")
        (self.home / "sshd_config").write_text(
            f"ListenAddress {host.v4}:{PORT}\nHostKey {self.home}/host\nAuthorizedKeysFile {self.home}/user.pub\n"
            "StrictModes no\nPidFile none\nUsePAM no\nPasswordAuthentication no\nKexAlgorithms curve25519-sha256\n"
            f"Banner {self.home}/banner\n"
        )
        (self.home / "banner").write_text("For members of the lab only.\n")
        self.reset()
        lab.variables["SHOAL_SSH"] = shlex.join(["ssh", "-F", str(self._config)])

    def reset(self, shell="/bin/sh", *, alias=True):
        others = [line for line in Path("/etc/passwd").read_text().splitlines() if not line.startswith("root:")]
        (self.home / "passwd").write_text("\n".join([f"root:*:0:0::{self.home}:{shell}", *others, ""]))
        self._config.write_text(
            (f"Host away\nHostName {self._host.v4}\n" if alias else "")
            + f"Host *\nPort {PORT}\nIdentityFile {self.home}/user\nIdentitiesOnly yes\nIdentityAgent none\n"
            f"UserKnownHostsFile {self.home}/known_hosts\nStrictHostKeyChecking yes\n"
            "RequestTTY force\nRemoteCommand tmux attach\nLogLevel QUIET\n"
        )
        sharing = f"ControlMaster auto\nControlPath {self.home}/shared-%h\n"
        (self.home / "sharing_config").write_text(sharing + self._config.read_text())

    @contextlib.contextmanager
    def running(self):
        line = [*self._host.within, "sh", "-c", SERVER, SSHD, self.home, self.home / "sshd_config"]
        with (self.home / "log").open("w") as log, subprocess.Popen(line, stderr=log) as process:
            try:
                yield
            finally:
                for each in (*psutil.Process(process.pid).children(recursive=True), process):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        each.kill()


@pytest.fixture(scope="module")
def site(make_lab, system_helpers):
    if why := network_lab.why_not() or (None if shutil.which(SSHD) else "needs openssh-server"):
        pytest.skip(why)
    with network_lab.Network() as network, make_lab([network.host("home"), network.host("away")]) as lab:
        server = Server(lab, network.hosts["away"])
        with server.running():
            system_helpers[2](lambda: "listening" in (server.home / "log").read_text(), "sshd")
            yield lab, server, network


@pytest.fixture
def lab(site, eventually):
    lab, server, network = site
    yield lab
    server.reset()
    network.heal()
    lab.clean()
    eventually(lambda: lab.claims() == [], "the release of all claims")


@pytest.mark.parametrize("login", ["bash", "fish", "tcsh"])
def test_exec_over_ssh_passes_arguments_intact_under_any_login_shell_with_a_banner(lab, site, login):
    server = site[1]
    server.reset(shutil.which(login) or pytest.skip(f"needs {login}"))
    (server.home / ".config/fish").mkdir(parents=True, exist_ok=True)
    for name in (".bashrc", ".cshrc", ".config/fish/config.fish"):
        (server.home / name).write_text("echo Welcome\n")
    odd = ["a b", "'\"", "$(touch pwned)", "-x", "!\\\n"]
    script = 'printf "%s|" "$@" "$HOME" "$(cat)"; echo error >&2; exit 255'
    result = lab.run("--on", "away", "--", "sh", "-c", script, "sh", *odd, data=b"in")
    assert result == (255, "|".join([*odd, str(server.home), "in", ""]).encode(), b"error\n")


def test_job_never_becomes_the_ssh_control_master(lab):
    sharing = {"SHOAL_SSH": lab.variables["SHOAL_SSH"].replace("ssh_config", "sharing_config")}
    process = lab.start("--on", "away", "sh", "-c", "echo up; cat", variables=sharing)
    assert (process.stdout.readline(), list(lab.directory.glob("login/shared-*"))) == (b"up\n", [])


def test_ssh_falls_back_to_the_address_when_the_node_name_leads_to_another_machine(lab, site):
    """By its name, the node `away` is a machine on which the same path is the socket of `home`."""
    script = lab.directory / "astray"
    script.write_text(
        f"""for word; do host=$last; last=$word; done; [ "$host" = away ] || exec {lab.variables["SHOAL_SSH"]} "$@"
        exec unshare -m sh -c 'mount --bind {lab.home.socket} {lab.away.socket} && exec sh -c "$0"' "$last"\n"""
    )
    result = lab.run("--on", "away", "sh", "-c", "echo $SSH_CONNECTION", variables={"SHOAL_SSH": f"sh {script}"})
    assert (result[0], site[2].hosts["away"].v4.encode() in result[1]) == (0, True)


def test_ssh_falls_back_to_the_address_when_the_node_name_does_not_resolve(lab, site):
    site[1].reset(alias=False)
    assert lab.run("--on", "away", "sh", "-c", "echo $SHOAL_NODE") == (0, b"away\n", b"")


def test_exec_error_names_a_working_directory_that_is_missing_on_the_remote_node(lab):
    """The server has another /run, so this directory exists only for the caller."""
    code, out, err = lab.run("--on", "away", "true", cwd="/run/netns")
    assert (code, out) == (5, b"")
    assert err.startswith(b"shoal: the working directory /run/netns is missing on away\n")


def test_exec_skips_a_node_whose_ssh_port_is_closed(lab):
    variables = {"SHOAL_SSH": lab.variables["SHOAL_SSH"] + " -p 9"}
    words = ("--gpus", "1", "--copies", "2", "--strategy", "spread", "sh", "-c", "echo $SHOAL_NODE")
    code, out, err = lab.run(*words, variables=variables)
    assert (code, out) == (0, b"home\nhome\n")
    assert b"Connection refused" in err


def test_failed_login_shows_the_error_message_of_ssh(lab):
    variables = {"SHOAL_SSH": lab.variables["SHOAL_SSH"] + " -oKexAlgorithms=ecdh-sha2-nistp256"}
    assert b"no matching key exchange method" in lab.run("--on", "away", "true", variables=variables)[2]


def test_a_signal_reaches_the_command_without_a_terminal(lab):
    program = "import time\ntry: print(flush=True); time.sleep(300)\nexcept KeyboardInterrupt: print('saved')"
    process = lab.start("--on", "away", sys.executable, "-Sc", program)
    process.stdout.readline()
    process.send_signal(2)
    assert (process.stdout.read(), process.wait(45)) == (b"saved\n", 0)


def test_ssh_can_prompt_on_a_terminal_and_ctrl_c_reaches_the_remote_command(shell, lab):
    asking = lab.variables["SHOAL_SSH"] + " -oStrictHostKeyChecking=ask -oUserKnownHostsFile=/dev/null"
    script = 'trap "echo sa""ved; exit" INT; echo be""gun; while :; do sleep 0.05; done'
    shell.type(f"SHOAL_SSH='{asking}' shoal exec --on away sh -c '{script}' </dev/null\n", "continue connecting")
    shell.type("yes\n", "begun")
    shell.type("\x03", f"saved(?s:.*){shell.PROMPT}")


@pytest.mark.parametrize("victim", ["exec", "ssh", "link"])
def test_remote_command_stops_before_its_claim_is_released_when_the_connection_dies(lab, site, victim, eventually):
    family = lab.family("--on", "away", "--gpus", "1", "--ttl", "4" if victim == "link" else "60")
    if victim == "link":
        site[2].drop_where(f"tcp dport {PORT} counter drop", f"tcp sport {PORT} counter drop")
    else:
        (psutil.Process(family.exec.pid).children()[0] if victim == "ssh" else family.exec).kill()
    eventually(lambda: lab.claims() == [], "the release")
    assert family.alive() == []
    if victim != "exec":
        assert family.exec.wait(45) == 69
        assert b"shoal: lost the connection to away" in family.exec.stderr.read()


def doctor(lab, check, *words, ssh_options=""):
    """Returns the one finding of a check, as text."""
    variables = {"SHOAL_SSH": f"{lab.variables['SHOAL_SSH']} {ssh_options}"}
    _, out, err = lab.run("-o", "json", *words, command="doctor", variables=variables)
    assert err == b""
    (finding,) = [each for each in json.loads(out)["findings"] if each["check"] == check]
    return "{level}: {what} | {todo}".format(**finding)


@pytest.mark.parametrize(
    ("option", "reason", "step"),
    [
        ("-oUserKnownHostsFile=/dev/null -oStrictHostKeyChecking=ask", "Host key verification failed", "host key"),
        ("-oPubkeyAuthentication=no", "Permission denied (publickey", "ssh-copy-id away"),
    ],
)
def test_the_doctor_shows_the_reason_of_ssh_and_does_not_repeat_a_refused_login(lab, option, reason, step):
    found = doctor(lab, "ssh", ssh_options=option)
    assert (found.startswith("warning"), reason in found, step in found) == (True, True, True), found
    assert reason in doctor(lab, "ssh")
    assert doctor(lab, "ssh", "--ssh") == "ok: logged in at 1 node | "


def test_doctor_reports_a_firewall_that_blocks_the_port_of_a_ready_worker(lab, site, eventually):
    network, server = site[2], "import socket, sys; kept = socket.create_server(('', 8123)); sys.stdin.read()"
    lab.start("--on", "away", "--publish", "web", "--port", "8123", "--", sys.executable, "-Sc", server)
    eventually(lambda: [each["state"] for each in lab.home.call("workers")["workers"]] == ["ready"], "the worker")
    assert doctor(lab, "ports", "--no-ssh") == "ok: connected to 1 of 1 worker on other nodes | "
    network.drop_where("tcp dport 8123 counter drop")
    found = doctor(lab, "ports", "--no-ssh")
    assert found.startswith("problem: web cannot be reached")
    assert "probably a firewall blocks TCP port 8123 of away" in found
    assert network.dropped

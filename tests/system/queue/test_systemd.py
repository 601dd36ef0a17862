"""Submitted jobs under a real systemd that ends a user's processes at logout, and across a reboot."""

import contextlib
import json
import shutil
import subprocess
import uuid

import debian_container
import pages
import pytest

pytestmark = [pytest.mark.root, pytest.mark.big]

PACKAGES = ("libpam-systemd", "dbus-user-session", "polkitd", "openssh-server")
SETUP = """
dpkg --install /shoal.deb
rm /etc/hostname
mkdir -p /etc/credstore /var/lib/shoal /var/lib/systemd/linger
shoal keys gen --out /etc/credstore/gossip.key
printf '[gossip]\nbind = "10.79.0.0/16"\nseeds = ["10.79.0.1", "10.79.0.2"]\n' >/etc/shoal/shoal.toml
printf '127.0.0.1 localhost\n10.79.0.1 alpha\n10.79.0.2 beta\n' >/etc/hosts
echo KillUserProcesses=yes >>/etc/systemd/logind.conf
echo UserStopDelaySec=0 >>/etc/systemd/logind.conf
echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/etc/ssh/ssh_known_hosts
useradd --create-home --groups shoal ann
runuser -u ann -- sh -ec 'cd; mkdir .ssh; cd .ssh; ssh-keygen -qN "" -t ed25519 -f id_ed25519; cp *.pub authorized_keys'
"""
# What a machine keeps across a reboot.
KEPT = ("home", "var/lib/shoal", "var/lib/systemd/linger")
HELD = "sh -c 'echo $SHOAL_JOB >>began; until [ -e go ]; do sleep 0.1; done'"


@pytest.fixture(scope="module")
def image(debian_package, tmp_path_factory):
    tree = tmp_path_factory.mktemp("logins") / "tree"
    if why := debian_container.why_not() or debian_container.make_tree(tree, *PACKAGES):
        pytest.skip(why)
    shutil.copy(debian_package, tree / "shoal.deb")
    done = subprocess.run(["chroot", tree, "sh", "-ec", SETUP], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    yield tree
    shutil.rmtree(tree)


@pytest.fixture
def boot(image, network, tmp_path):
    """Returns a context manager that runs alpha or beta. Each has a home of its own."""
    for name in ("alpha", "beta"):
        network.host(name)
        (tmp_path / name).mkdir()
        subprocess.run(["cp", "-a", "--parents", *KEPT, tmp_path / name], cwd=image, check=True)

    @contextlib.contextmanager
    def boot(name):
        options = [f"--hostname={name}", f"--network-namespace-path=/run/netns/{network.hosts[name].namespace}"]
        options += [f"--uuid={uuid.uuid5(uuid.NAMESPACE_DNS, name)}"]
        options += [f"--bind={tmp_path / name / path}:/{path}" for path in KEPT]
        with debian_container.booted(image, tmp_path / f"{name}.log", *options) as machine:
            yield machine

    return boot


def log_in(machine, script):
    """Runs a script in a session of ann, and returns all its output after the session's processes were ended."""
    before = sessions(machine)
    output = machine.run("runuser", "-u", "ann", "--", "ssh", "localhost", f"exec 2>&1; set -e; {script}")
    machine.eventually(lambda: sessions(machine) <= before, "the end of the session")
    return output


def sessions(machine):
    return {each["session"] for each in json.loads(machine.run("loginctl", "list-sessions", "-o", "json") or "[]")}


def states(machine):
    return [task["state"] for task in json.loads(log_in(machine, "shoal jobs -o json"))["jobs"]]


def began(machine):
    return machine.run("cat", "/home/ann/began", check=False).split()


def test_without_linger_submit_warns_and_the_state_stays_true(boot):
    with boot("alpha") as alpha, boot("beta") as beta:
        alpha.shoal("wait", "--members", "2")
        started = "until [ -e began ]; do sleep 0.1; done"
        here, there = (f"shoal submit --on {node} -- {HELD}" for node in ("alpha", "beta"))
        output = log_in(alpha, f"{here}; {started}; {there}; ssh beta '{started}'")
        assert "warning: systemd ends your processes at logout; to keep them, run: loginctl enable-linger" in output
        assert "on beta, systemd ends your processes at logout" in output
        beta.eventually(lambda: not sessions(beta), "the end of the runner's session")
        assert states(alpha) == ["lost", "lost"]


def test_a_user_who_takes_the_advice_after_the_submit_keeps_the_jobs(boot):
    with boot("alpha") as alpha, boot("beta") as beta:
        alpha.shoal("wait", "--members", "2")
        script = [f"shoal submit --on {node} -- {HELD}" for node in ("alpha", "beta")]
        (advice,) = pages.left_to(__file__, "docs/guides/troubleshooting.md")[0].commands
        script += [advice, f"ssh beta {advice}"]
        script += ["while shoal submit -- true 2>&1 | grep -q warning; do sleep 1; done"]
        log_in(alpha, "; ".join(script))
        link = sessions(beta)
        beta.run("loginctl", "terminate-session", *link)
        beta.eventually(lambda: not link & sessions(beta), "the end of the link's session")
        for machine in (alpha, beta):
            machine.run("touch", "/home/ann/go")
        assert log_in(alpha, "shoal wait --job 1,2") == "1: done\n2: done\n"


def test_with_linger_jobs_outlive_the_logout_and_the_user_unit_goes_on_after_a_reboot(boot):
    with boot("beta") as beta:
        with boot("alpha") as alpha:
            alpha.shoal("wait", "--members", "2")
            for machine in (alpha, beta):
                machine.run("loginctl", "enable-linger", "ann")
            script = f"shoal submit --on alpha -- {HELD}; shoal submit --on beta -- {HELD}"
            assert log_in(alpha, f"{script}; shoal submit --on alpha --after 2 -- {HELD}") == "1\n2\n3\n"
            alpha.eventually(lambda: (began(alpha), began(beta)) == (["1"], ["2"]), "the starts")
            assert states(alpha) == ["running", "running", "waiting"]
            log_in(alpha, "systemctl --user enable shoal-queue")
        with boot("alpha") as alpha:
            beta.run("touch", "/home/ann/go")
            alpha.eventually(lambda: began(alpha) == ["1", "3"], "a start without a login")
            log_in(alpha, "systemctl --user restart shoal-queue; touch go; shoal wait --job 3")
            assert states(alpha) == ["lost", "done", "done"]


def test_at_a_shutdown_a_job_saves_for_longer_than_its_lease(boot, tmp_path, eventually):
    home = tmp_path / "alpha/home/ann"
    (home / "train.sh").write_text(
        "trap 'trap \"\" TERM; sleep 15; touch saved; exit' TERM; echo 1 >began; sleep 300 & wait"
    )
    with boot("alpha") as alpha:
        script = "shoal submit --ttl 10s -- sh train.sh; sleep 300"
        alpha.run(
            "systemd-run", "--uid=ann", "--property=PAMName=login", "--working-directory=/home/ann", "sh", "-c", script
        )
        alpha.eventually(lambda: began(alpha), "the start")
        alpha.run("systemctl", "poweroff", check=False)
        eventually(lambda: not alpha.root.exists(), "the power-off")
    assert (home / "saved").exists(), (tmp_path / "alpha.log").read_text()[-4000:]

"""Simulated machines that a test can boot and power off, built from Linux namespaces.

Each machine has its own network, processes, host name and local disk, and runs sshd and an agent. The home directories
of the users ann and bob are shared by all machines, as with NFS. Every mount is private to its machine, and disappears
when the machine is powered off.
"""

import contextlib
import ctypes
import json
import mmap
import os
import shlex
import shutil
import stat
import subprocess
import sys
import uuid
from pathlib import Path

import psutil
from shoal.agent.client.client import Client

SSHD = "/usr/sbin/sshd"
USERS = {"ann": 61001, "bob": 61002}
GROUP = 61000
PROGRAMS = Path(sys.executable).parent
ROOT = Path(__file__).parents[3]
PATH = f"{PROGRAMS}:/usr/sbin:/usr/bin:/sbin:/bin"
LABELS = ("gpu_nvidia=true", "gpu_count=2", "gpu_vram_mb=24564", "cpu_count=16", "ram_mb=64000")
# This is the timeout for one command, in seconds. It allows for a loaded test machine.
PATIENCE = 120
# This script boots a simulated machine. The shell stays as process 1, and reaps orphans while it waits for `cat`. `cat`
# reads a pipe from the test process, so the machine stops when the test process exits.
BOOT = """
hostname {name}
mount --bind {own}/run /run; mkdir -p /run/sshd /run/shoal
mount --bind {own}/disk {site}/local
mount --bind {own}/boot_id /proc/sys/kernel/random/boot_id
for file in passwd group hosts; do mount --bind {site}/$file /etc/$file; done
{expose}
{sshd} -f {site}/sshd_config -E {own}/sshd.log
echo up; cat; exit
"""


def _mount_commands_to_expose_python():
    """Returns shell commands that make Python and shoal readable for the test's unprivileged users.

    Both may be installed under a private directory such as /root. The commands cover that directory with a public
    tmpfs, and bind-mount only the needed subdirectories back into place, by way of /run.
    """
    needed = {Path(path).resolve() for path in (sys.base_prefix, sys.prefix, ROOT)}
    private_parents = {path: [up for up in path.parents if not up.stat().st_mode & stat.S_IXOTH] for path in needed}
    hidden = sorted(path for path in needed if private_parents[path])
    outermost_private = {private_parents[path][-1] for path in hidden}
    quoted = [shlex.quote(str(path)) for path in hidden]

    commands = [f"mkdir /run/{index}; mount --bind {path} /run/{index}" for index, path in enumerate(quoted)]
    commands += [f"mount -t tmpfs -o mode=755 none {shlex.quote(str(path))}" for path in outermost_private]
    commands += [f"mount --bind -o X-mount.mkdir /run/{index} {path}" for index, path in enumerate(quoted)]
    return "\n".join(commands)


def _role_of_process(process):
    """Classifies a process by its command line, so that a test can kill one specific part of shoal.

    Returns one of these roles, or else the process name:

    - "agent": the node agent
    - "queue": a user's job queue
    - "runner": the process that the job queue starts on a node by ssh
    - "keeper": a fork of the runner, which runs one job and holds that job's claim
    """
    arguments = process.cmdline()
    if "--run-queue" in arguments and arguments[0] != "/bin/sh":
        return "queue"
    # Two kinds of process have the flag --runner: the one that ssh starts ("runner"), and its fork for each job
    # ("keeper"). Tell them apart by their standard input, which is /dev/null only in the fork.
    if "--runner" in arguments:
        return "keeper" if Path(f"/proc/{process.pid}/fd/0").readlink() == Path(os.devnull) else "runner"
    return "agent" if "--no-detect" in arguments else process.name()


class Switches(ctypes.Structure):
    """The fault injection switches of one simulated machine, in memory that the test shares with its processes.

    Those processes preload `faulty_libc.c`, which acts on these fields:

    - `clock_step`: the seconds to add to the wall clock
    - `store_fails`: if set, reads and writes of the job database fail with EIO
    - `store_errors`: a counter of those failures
    - `no_sockets`: if set, the job queue cannot create its socket in the home directory
    """

    _fields_ = tuple((name, ctypes.c_int64) for name in ("clock_step", "store_fails", "store_errors", "no_sockets"))


class Machine:
    """A simulated machine with sshd and an agent, on `host` of the virtual network. `site` is its group of machines.

    The attribute `disk` is the path at which the test sees the machine's local disk. Processes on the machine see the
    same directory at `site.local`.
    """

    def __init__(self, site, host):
        self.name, self.host, self._site = host.name, host, site
        self._own = site.directory / self.name
        self.disk = self._own / "disk"
        self.disk.mkdir(parents=True)
        self.disk.chmod(0o777)
        self._power = self._agent = self._first = self.switches = None

    def add_switches(self):
        """Creates the memory-mapped file through which the test injects faults, and exposes it as `self.switches`."""
        with (self.disk / "switches").open("w+b") as file:
            os.fchmod(file.fileno(), 0o666)
            file.truncate(ctypes.sizeof(Switches))
            self.switches = Switches.from_buffer(mmap.mmap(file.fileno(), 0))

    def boot(self):
        """Starts the machine's namespaces and sshd with a new boot id, connects its network, and starts its agent."""
        shutil.rmtree(self._own / "run", ignore_errors=True)
        (self._own / "run").mkdir()
        (self._own / "boot_id").write_text(f"{uuid.uuid4()}\n")
        places = {"own": self._own, "site": self._site.directory}
        script = BOOT.format(name=self.name, sshd=SSHD, expose=_mount_commands_to_expose_python(), **places)
        line = [*self.host.within, "unshare", "--pid", "--uts", "--kill-child", "--mount-proc", "sh", "-ec", script]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self._power = subprocess.Popen(line, env={"PATH": PATH}, **pipes)
        assert self._power.stdout.readline() == b"up\n"
        (self._first,) = psutil.Process(self._power.pid).children()
        self._site.network.plug(self.host, connected=True)
        self.start_agent()

    def switch_off(self):
        """Simulates a power failure, by killing all of the machine's processes at once.

        The network is disconnected first, because a machine that loses power does not close its TCP connections.
        """
        if self._power is not None:
            self._site.network.plug(self.host, connected=False)
            with self._power:
                self._first.kill()
            self._agent.wait(PATIENCE)
            self._power = None

    @property
    def is_on(self):
        return self._power is not None

    def start_agent(self):
        site = self._site
        words = ["shoal", "run", "--no-detect", "--config", site.directory / "empty.toml", "--name", self.name]
        words += ["--bind", self.host.address, "--key-file", site.directory / "key", "--state-dir", self._own / "state"]
        words += ["--socket", "/run/shoal/api.sock", "--group", "lab", *(f"--label={label}" for label in LABELS)]
        words += [f"--join={host.address}" for host in site.network.hosts.values() if host is not self.host]
        with (self._own / "agent.log").open("ab") as log:
            self._agent = self.start("root", f"exec {shlex.join(map(str, words))}", stdout=log, stderr=log)

    def kill_agent(self):
        self._site.wait_until(lambda: self.kill("agent"), f"the agent of {self.name}")
        self._agent.wait(PATIENCE)

    def wipe_state(self):
        """Deletes the agent's state directory, so that the agent gets a new node id at its next start."""
        shutil.rmtree(self._own / "state")

    def call(self, name, args=None):
        with Client(str(self._own / "run/shoal/api.sock"), 5) as client:
            return client.call(name, args)

    def known_nodes(self):
        """Returns the number of live nodes whose GPUs, free or claimed, this machine's agent knows about."""
        return len(self.call("find", {"requirement": "gpu_count=2"})["nodes"])

    def start(self, user, script, **streams):
        """Starts a shell script on this machine as `user`, in that user's home directory, and returns the process.

        `streams` are keywords for `subprocess.Popen`, such as `stdout`.
        """
        home = self._site.directory / "home" / user
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"] * (user != "root")
        line = ["nsenter", "-t", str(self._first.pid), "-n", "-m", "-p", "-u", *become, "sh", "-ec", f"cd; {script}"]
        variables = {"PATH": PATH, "HOME": str(home), "USER": user, "LANG": "C.UTF-8", **self._site.variables}
        return subprocess.Popen(line, env=variables, stdin=subprocess.DEVNULL, text=True, **streams)

    def run(self, script, user="ann", *, check=True):
        process = self.start(user, script, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        out, err = process.communicate(timeout=PATIENCE)
        assert not check or process.returncode == 0, f"{user}@{self.name}$ {script}\n{out}{err}"
        return subprocess.CompletedProcess(script, process.returncode, out, err)

    def submit(self, words, user="ann"):
        """Runs `shoal submit` with the arguments in the string `words`, and returns the job id."""
        return self.run(f"shoal submit {words}", user).stdout.strip()

    def tasks(self, job="", user="ann"):
        return json.loads(self.run(f"shoal jobs -o json {job}", user).stdout)["jobs"]

    def wait(self, job, user="ann"):
        """Waits until a job has finished, successfully or not, and returns its tasks as `shoal jobs` lists them."""
        self.run(f"shoal wait --job {job} --timeout {PATIENCE - 20} || [ $? = 1 ]", user)
        return self.tasks(job, user)

    def processes(self, role=None):
        """Returns processes of this simulated machine: by default, all processes of the test users ann and bob.

        `role` selects by kind of process instead. It is a name such as "ssh" or "agent"; see `_role_of_process`.
        """
        pid_namespace = Path(f"/proc/{self._first.pid}/ns/pid").readlink()
        matching = []
        for process in map(_process_or_none, psutil.pids()):
            with contextlib.suppress(psutil.Error, OSError):
                is_on_machine = process and Path(f"/proc/{process.pid}/ns/pid").readlink() == pid_namespace
                if is_on_machine and (
                    _role_of_process(process) == role if role else process.uids().real in USERS.values()
                ):
                    matching.append(process)
        return matching

    def kill(self, role=None, choose=list):
        """Sends SIGKILL to processes of this machine, and returns the list of those processes.

        The candidates are the result of `self.processes(role)`. The function `choose` picks the victims from that list,
        by default all.
        """
        candidates = self.processes(role)
        victims = candidates and choose(candidates)
        for process in victims:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        return victims

    def limit_files(self, processes, size):
        """Sets the soft RLIMIT_FSIZE of these processes to `size`, a number of bytes or "unlimited".

        `prlimit` runs on the machine, as the user who owns each process.
        """
        pids = {uid: [] for uid in USERS.values()}
        for process in processes:
            with contextlib.suppress(psutil.Error, OSError):
                # The last number on the NSpid line is the process's pid inside the machine's pid namespace.
                status = Path(f"/proc/{process.pid}/status").read_text()
                pids[process.uids().real].append(status.partition("NSpid:")[2].partition("\n")[0].split()[-1])
        for user, uid in USERS.items():
            self.run(f"for pid in {' '.join(pids[uid])}; do prlimit --pid $pid --fsize={size}: || :; done", user)

    def logs(self):
        return (self._own / "agent.log").read_text()


def _process_or_none(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid)


class Site:
    """A cluster of simulated machines with shared home directories: alpha, beta, gamma, and `more` further machines.

    The attribute `local` is a path at which each machine sees its own local disk.
    """

    def __init__(self, directory, network, wait_until, more=0):
        self.directory, self.network, self.wait_until = directory, network, wait_until
        self.local, self.variables = directory / "local", {}
        self.local.mkdir()
        directory.chmod(0o755)
        names = ("alpha", "beta", "gamma", *(f"node{number}" for number in range(more)))
        self.machines = [Machine(self, network.host(name)) for name in names]
        self.alpha, self.beta, self.gamma = self.machines[:3]
        self._write_system_files()
        (directory / "home/root").mkdir(parents=True)
        for user in USERS:
            self._make_home(user)

    def add_switches(self):
        """Enables fault injection on all machines, by compiling and preloading `faulty_libc.c`.

        Call this method before the machines boot.
        """
        library, source = self.directory / "faulty_libc.so", Path(__file__).with_name("faulty_libc.c")
        define = f'-DSWITCHES="{self.local}/switches"'
        subprocess.run(["cc", "-shared", "-fPIC", define, "-o", library, source, "-ldl"], check=True)
        self.variables["LD_PRELOAD"] = str(library)
        with (self.directory / "sshd_config").open("a") as config:
            config.write(f"SetEnv LD_PRELOAD={library}\n")
        for machine in self.machines:
            machine.add_switches()

    def _write_system_files(self):
        """Writes the files that all machines share: passwd, group, hosts, configuration files, and keys."""
        directory = self.directory
        accounts = "".join(f"{user}:*:{uid}:{uid}::{self.home(user)}:/bin/sh\n" for user, uid in USERS.items())
        groups = "".join(f"{user}:*:{uid}:\n" for user, uid in USERS.items()) + f"lab:*:{GROUP}:{','.join(USERS)}\n"
        files = {
            "passwd": accounts + Path("/etc/passwd").read_text(),
            "group": groups + Path("/etc/group").read_text(),
            "hosts": "127.0.0.1 localhost\n" + "".join(f"{each.host.v4} {each.name}\n" for each in self.machines),
            "sshd_config": f"HostKey {directory}/host\nStrictModes no\nPidFile none\nUsePAM no\n"
            "PasswordAuthentication no\nKexAlgorithms curve25519-sha256\n",
            "empty.toml": "",
        }
        for name, text in files.items():
            (directory / name).write_text(text)
        for key in ("host", *USERS):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / key], check=True)
        subprocess.run([PROGRAMS / "shoal", "keys", "gen", "--out", directory / "key"], check=True, capture_output=True)

    def _make_home(self, user):
        """Creates a user's home directory, with ssh keys that let the user log in to every simulated machine."""
        keys = self.home(user) / ".ssh"
        keys.mkdir(parents=True)
        shutil.copy(self.directory / user, keys / "id_ed25519")
        shutil.copy(self.directory / f"{user}.pub", keys / "authorized_keys")
        (keys / "known_hosts").write_text(f"* {(self.directory / 'host.pub').read_text()}")
        for path in (keys.parent, keys, *keys.iterdir()):
            os.chown(path, USERS[user], USERS[user])

    def home(self, user="ann"):
        return self.directory / "home" / user

    def state(self, machine, user="ann"):
        """Returns the directory in which shoal keeps the state of this user's jobs on `machine`."""
        return self.home(user) / ".local/state/shoal/jobs" / machine.call("status")["node_id"]

    def await_cluster(self):
        def is_whole():
            return all(machine.known_nodes() == len(self.machines) for machine in self.machines)

        self.wait_until(is_whole, "a cluster of all machines", PATIENCE)

    def claims(self):
        return [claim for machine in self.machines for claim in machine.call("claims")["claims"]]

    def crashes(self):
        """Returns the first traceback in each agent log and job queue log, joined into one string.

        The string is empty if nothing has crashed.
        """
        logs = [path.read_text() for path in self.directory.glob("home/*/.local/state/shoal/jobs/*/queue.log")]
        logs += [machine.logs() for machine in self.machines]
        return "\n".join(log[max(0, at - 500) : at + 5000] for log in logs if (at := log.find("Traceback")) >= 0)

    def reset(self):
        """Kills the users' processes, recreates their home directories, and waits until all claims are released."""
        self.wait_until(
            lambda: not [machine for machine in self.machines if machine.kill()], "the end of users' processes"
        )
        for user in USERS:
            shutil.rmtree(self.home(user))
            self._make_home(user)
        self.wait_until(lambda: not self.claims(), "the release of all claims", PATIENCE)

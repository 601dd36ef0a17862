"""A home cluster of Debian containers and its HTTP clients, for the end-to-end tests of serving a model.

systemd, ssh, shoal's package and the model servers are real. Only the GPUs and the model's speed are simulated.
"""

import contextlib
import itertools
import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import fake_nvidia
import logins
import tiny_model

from tests.prerequisites import program

HERE = Path(__file__).parent
AGENT_WITH_GPU = "[Service]\nEnvironment=LD_LIBRARY_PATH=/opt/nvidia FAKE_NVIDIA=/opt/nvidia/machine\n"
LLAMA_SERVER = """#!/bin/sh
export LD_PRELOAD=/usr/local/bin/slow_llama.so LLAMA_ARG_THREADS=1 LLAMA_ARG_N_PARALLEL=8 LLAMA_ARG_KV_UNIFIED=1
exec /opt/llama/bin/llama-server "$@"
"""
# This shell command sets environment variables for the model servers. LLAMA_ARG_POOLING says how to pool embeddings: a
# real embedding model has that setting in its file, but the tiny test model does not.
VARIABLES = "export LLAMA_ARG_POOLING=mean OLLAMA_NO_CLOUD=1"
OLLAMA_MODEL = """
ollama serve >/dev/null 2>&1 &
printf 'FROM ./model.gguf\nPARAMETER num_thread 1\nPARAMETER num_predict 9\n' >Modelfile
timeout 60 sh -c 'until ollama create coder >/dev/null 2>&1; do sleep 1; done'
kill $!
""".strip()


class HomeLab:
    """Stands in for a user's home cluster in end-to-end tests: one Debian container for each of the `names`.

    Each container boots from the root file system `tree`, and has one fake GPU that the keywords `gpu` describe. The
    user ann types her commands on the first machine, which is the property `desk`. Her home directory on every machine
    has a tiny model and an API key.
    """

    def __init__(self, tree, network, directory, names, **gpu):
        """Prepares a disk, a network host and a fake GPU for each named machine, in `directory`. Boots no machine."""
        self._tree, self._network, self._directory = tree, network, directory
        self.names = names
        self.running = {}
        # Closing a machine's exit stack kills its container.
        self._power = {name: contextlib.ExitStack() for name in names}
        self._mounts = self._prepare_shared_mounts()

        for number, name in enumerate(names):
            disk = directory / name
            network.host(name)
            logins.make_disk(tree, disk)
            fake_nvidia.FakeDriver(disk / "nvidia", fake_nvidia.gpu(number, **gpu))
            tiny_model.write(disk / "home/ann/model.gguf")
            (disk / "home/ann/key").write_text("secret\n")

    def _prepare_shared_mounts(self):
        """Creates the files that every container mounts read-only. Returns a map from container path to host path."""
        directory = self._directory
        # The tiny test model would respond too fast. So wrap llama-server in a script that slows it down with a
        # preloaded library.
        programs = directory / "bin"
        programs.mkdir()
        subprocess.run(["cc", "-shared", "-fPIC", "-o", programs / "slow_llama.so", HERE / "slow_llama.c"], check=True)
        (programs / "llama-server").write_text(LLAMA_SERVER)
        (programs / "llama-server").chmod(0o755)
        (directory / "gpu.conf").write_text(AGENT_WITH_GPU)
        mounts = {
            "/usr/local/bin": programs,
            "/opt/llama": Path(program("llama-server")).resolve().parents[1],
            "/etc/systemd/system/shoal.service.d/gpu.conf": directory / "gpu.conf",
        }
        if len(self.names) == 1:
            # A single machine must work with no setup at all. So hide the prepared configuration and gossip key, by
            # mounting an empty directory over them.
            (directory / "empty").mkdir()
            mounts |= dict.fromkeys(("/etc/shoal", "/etc/credstore"), directory / "empty")
        return mounts

    @property
    def desk(self):
        return self.running[self.names[0]]

    def install_ollama(self):
        programs = self._directory / "bin"
        shutil.copytree(Path(program("ollama")).resolve().parents[1], programs / "ollama.d", symlinks=True)
        (programs / "ollama").symlink_to("ollama.d/bin/ollama")

    def power_on(self, *names):
        self._disconnect_only(set(self.names) - {*self.running, *names})
        _run_in_parallel(self._boot, names)

    def power_off(self, *names):
        """Simulates a power failure of the named machines, and returns the Unix time at which they became unreachable.

        Their network is cut before their processes are killed, so they send no TCP FIN or RST.
        """
        self._disconnect_only(set(self.names) - set(self.running) | set(names))
        silent_at = time.time()
        for name in names:
            self.running.pop(name, None)
        _run_in_parallel(lambda name: self._power[name].close(), names)
        return silent_at

    def reboot(self, name):
        machine = self.running[name]
        machine.run("systemctl", "poweroff", check=False)
        machine.eventually(lambda: not machine.root.exists(), "the end of the shutdown")
        self.power_off(name)
        self.power_on(name)

    def _boot(self, name):
        disk = self._directory / name
        mounts = {**self._mounts, "/opt/nvidia": disk / "nvidia"}
        options = [f"--bind-ro={source}:{target}" for target, source in mounts.items()]
        machine = logins.booted(self._tree, disk, self._network.hosts[name], *options)
        self.running[name] = self._power[name].enter_context(machine)

    def _disconnect_only(self, names):
        """Cuts exactly the named machines off from the network, and reconnects all other machines."""
        if names:
            self._network.cut(names, self.names)
        else:
            self._network.heal()

    def as_root_everywhere(self, line):
        _run_in_parallel(lambda machine: machine.typed(line), self.running.values())

    def ann_types(self, line, code=0):
        """Runs a shell command in a new login session of the user ann on the first machine, and returns the output.

        The command must exit with `code`, and print no traceback.
        """
        output, _, status = logins.log_in(self.desk, f"set +e; {line}; echo exit $?").rpartition("exit ")
        print(f"{time.strftime('%X')} $ {line}\n{output}", flush=True)
        assert int(status) == code, output
        assert "Traceback" not in output
        return output

    def workers(self, *options):
        listed = self.desk.run("shoal", "workers", "chat", "-o", "json", *options, check=False)
        return json.loads(listed or "{}").get("workers", [])

    def key_of(self, node):
        """Returns a routing key for which the proxy sends requests to the worker on this node."""
        return next(key for key in map(str, itertools.count()) if self.workers("--key", key)[0]["node"] == node)

    def settles(self, count, revision):
        """Waits until a deployment has converged on exactly `count` ready model servers of the version `revision`.

        `revision` is the version number of the servers' command. Returns a map from node name to the server's instance
        id.
        """

        def workers_if_settled():
            time.sleep(1)
            workers = self.workers()
            states = [(worker["state"], worker["labels"].get("shoal.revision")) for worker in workers]
            # Also count the actual processes, to detect a leftover server that shoal no longer lists.
            machines = self.running.values()
            server_counts = [machine.run("pgrep", "-cx", "llama-server", check=False) for machine in machines]
            is_settled = states == [("ready", revision)] * count and sum(map(int, server_counts)) == count
            return is_settled and workers

        workers = self.desk.eventually(workers_if_settled, f"{count} workers of revision {revision}")
        return {worker["node"]: worker["instance"] for worker in workers}

    def stays(self, count, revision):
        """Waits for `count` ready model servers of the version `revision`, and asserts that all still run 20 s later.

        After an agent starts, shoal may wait 10 s before it starts or stops servers, so a shorter check could miss a
        change. Returns a map from node name to the server's instance id.
        """
        workers = self.settles(count, revision)
        time.sleep(20)
        assert self.settles(count, revision) == workers
        return workers

    def journal(self, name):
        """Returns the journal entries of shoal's three services on the named machine, from all of its boots."""
        units = [f"--identifier={unit}" for unit in ("shoal", "shoal-supervise-chat", "shoal-proxy-chat")]
        line = ["journalctl", "--merge", "--directory", self._directory / name / "var/log/journal", *units]
        return subprocess.run(line, capture_output=True, text=True, check=False).stdout

    @contextlib.contextmanager
    def callers(self):
        """Sends continuous requests to the proxy on the first machine during the `with` block.

        Yields a `Callers`, which has the results. On exit, waits for the requests in flight, and prints statistics.
        """
        line = [*self._network.hosts[self.names[0]].within, program("python"), HERE / "callers.py"]
        path = self._directory / "requests"
        with path.open("w") as log, subprocess.Popen(line, stdin=subprocess.PIPE, stdout=log, env={}) as process:
            callers = Callers(process, path, self.desk.eventually)
            callers.answering_models()
            yield callers
        stream_count = sum(request.stream for request in callers.requests)
        print(f"{len(callers.requests)} requests, {stream_count} of them streams; {len(callers.failed)} failed")
        print(f"the longest took {max(request.ended - request.sent for request in callers.requests):.0f} s")
        assert process.returncode == 0


class Callers:
    """Controls a running load generator (`callers.py`), and reads the results of its requests from the file `log`."""

    def __init__(self, process, log, eventually):
        self._process, self._log, self._eventually = process, log, eventually

    @property
    def requests(self):
        return [SimpleNamespace(**json.loads(line)) for line in self._log.read_text().split("\n")[:-1]]

    @property
    def failed(self):
        """The requests that ended with an error or with an incomplete response."""
        return [request for request in self.requests if request.error or not request.is_whole]

    def answering_models(self):
        """Waits until ten new requests have finished, and returns the set of model names in their responses."""
        now = time.time()
        self._eventually(lambda: sum(request.sent > now for request in self.requests) >= 10, "ten requests")
        return {request.model for request in self.requests if request.sent > now}

    def ask_at_length(self, key):
        """Adds two clients that request long responses with the routing key `key`. One of the two clients streams.

        Returns while their first responses are still being generated.
        """
        self._process.stdin.write(f"{key}\n".encode())
        self._process.stdin.flush()
        self.answering_models()


def _run_in_parallel(work, items):
    """Calls `work(item)` for all items in parallel threads, and waits until all calls have finished."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(work, items))

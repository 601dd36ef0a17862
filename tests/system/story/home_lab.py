"""The machines and callers of the story. Only the GPUs and the pace of the model are simulated."""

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
# A real embedder's file names its pooling, but the tiny model does not.
VARIABLES = "export LLAMA_ARG_POOLING=mean OLLAMA_NO_CLOUD=1"
OLLAMA_MODEL = """
ollama serve >/dev/null 2>&1 &
printf 'FROM ./model.gguf\nPARAMETER num_thread 1\nPARAMETER num_predict 9\n' >Modelfile
timeout 60 sh -c 'until ollama create coder >/dev/null 2>&1; do sleep 1; done'
kill $!
""".strip()


class HomeLab:
    """Machines with one GPU each. ann works at the first, her `desk`. Each of her homes has the model and the key."""

    def __init__(self, tree, network, directory, names, **gpu):
        self._tree, self._network, self._directory = tree, network, directory
        self.names, self.running, self._power = names, {}, {name: contextlib.ExitStack() for name in names}
        programs = directory / "bin"
        programs.mkdir()
        subprocess.run(["cc", "-shared", "-fPIC", "-o", programs / "slow_llama.so", HERE / "slow_llama.c"], check=True)
        (programs / "llama-server").write_text(LLAMA_SERVER)
        (programs / "llama-server").chmod(0o755)
        (directory / "gpu.conf").write_text(AGENT_WITH_GPU)
        self._mounts = {
            "/usr/local/bin": programs,
            "/opt/llama": Path(program("llama-server")).resolve().parents[1],
            "/etc/systemd/system/shoal.service.d/gpu.conf": directory / "gpu.conf",
        }
        if len(names) == 1:  # as the package leaves it: no setting, and no key
            (directory / "empty").mkdir()
            self._mounts |= dict.fromkeys(("/etc/shoal", "/etc/credstore"), directory / "empty")
        for number, name in enumerate(names):
            network.host(name)
            logins.make_disk(tree, directory / name)
            fake_nvidia.FakeDriver(directory / name / "nvidia", fake_nvidia.gpu(number, **gpu))
            tiny_model.write(directory / name / "home/ann/model.gguf")
            (directory / name / "home/ann/key").write_text("secret\n")

    @property
    def desk(self):
        return self.running[self.names[0]]

    def install_ollama(self):
        programs = self._directory / "bin"
        shutil.copytree(Path(program("ollama")).resolve().parents[1], programs / "ollama.d", symlinks=True)
        (programs / "ollama").symlink_to("ollama.d/bin/ollama")

    def power_on(self, *names):
        self._silence(set(self.names) - {*self.running, *names})
        _at_once(self._boot, names)

    def power_off(self, *names):
        """Kills all processes, and returns when the machines fell silent. No FIN or RST leaves them."""
        self._silence(set(self.names) - set(self.running) | set(names))
        silent_at = time.time()
        for name in names:
            self.running.pop(name, None)
        _at_once(lambda name: self._power[name].close(), names)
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

    def _silence(self, names):
        if names:
            self._network.cut(names, self.names)
        else:
            self._network.heal()

    def as_root_everywhere(self, line):
        _at_once(lambda machine: machine.typed(line), self.running.values())

    def ann_types(self, line, code=0):
        """Logs in at the desk, runs the line, and logs out. Returns the output."""
        output, _, status = logins.log_in(self.desk, f"set +e; {line}; echo exit $?").rpartition("exit ")
        print(f"{time.strftime('%X')} $ {line}\n{output}", flush=True)
        assert int(status) == code, output
        assert "Traceback" not in output
        return output

    def workers(self, *options):
        listed = self.desk.run("shoal", "workers", "chat", "-o", "json", *options, check=False)
        return json.loads(listed or "{}").get("workers", [])

    def key_of(self, node):
        """Returns a key whose requests go to the worker on this node."""
        return next(key for key in map(str, itertools.count()) if self.workers("--key", key)[0]["node"] == node)

    def settles(self, count, revision):
        """Waits until just so many servers run, as ready workers of this revision. Returns their instances by node."""

        def settled():
            time.sleep(1)
            workers = self.workers()
            states = [(each["state"], each["labels"].get("shoal.revision")) for each in workers]
            servers = [each.run("pgrep", "-cx", "llama-server", check=False) for each in self.running.values()]
            return states == [("ready", revision)] * count and sum(map(int, servers)) == count and workers

        workers = self.desk.eventually(settled, f"{count} workers of revision {revision}")
        return {each["node"]: each["instance"] for each in workers}

    def stays(self, count, revision):
        """Like `settles`, and the same workers must outlast the 10 s for which all rest after an agent's start."""
        workers = self.settles(count, revision)
        time.sleep(20)
        assert self.settles(count, revision) == workers
        return workers

    def journal(self, name):
        """Returns what the agent and the installed lines have logged in all boots."""
        units = [f"--identifier={unit}" for unit in ("shoal", "shoal-supervise-chat", "shoal-proxy-chat")]
        line = ["journalctl", "--merge", "--directory", self._directory / name / "var/log/journal", *units]
        return subprocess.run(line, capture_output=True, text=True, check=False).stdout

    @contextlib.contextmanager
    def callers(self):
        """Calls the desk's proxy during the block. At its end, the running requests finish."""
        line = [*self._network.hosts[self.names[0]].within, program("python"), HERE / "callers.py"]
        path = self._directory / "requests"
        with path.open("w") as log, subprocess.Popen(line, stdin=subprocess.PIPE, stdout=log, env={}) as process:
            callers = Callers(process, path, self.desk.eventually)
            callers.answering_models()
            yield callers
        streams = sum(each.stream for each in callers.requests)
        print(f"{len(callers.requests)} requests, {streams} of them streams; {len(callers.failed)} failed")
        print(f"the longest took {max(each.ended - each.sent for each in callers.requests):.0f} s")
        assert process.returncode == 0


class Callers:
    """A running `callers.py`."""

    def __init__(self, process, log, eventually):
        self._process, self._log, self._eventually = process, log, eventually

    @property
    def requests(self):
        return [SimpleNamespace(**json.loads(line)) for line in self._log.read_text().split("\n")[:-1]]

    @property
    def failed(self):
        return [each for each in self.requests if each.error or not each.is_whole]

    def answering_models(self):
        """Returns the names of the models that answer the next ten requests."""
        now = time.time()
        self._eventually(lambda: sum(each.sent > now for each in self.requests) >= 10, "ten requests")
        return {each.model for each in self.requests if each.sent > now}

    def ask_at_length(self, key):
        """Adds two callers with this key, of which one streams. Returns while their first answers are computed."""
        self._process.stdin.write(f"{key}\n".encode())
        self._process.stdin.flush()
        self.answering_models()


def _at_once(work, items):
    with ThreadPoolExecutor() as pool:
        list(pool.map(work, items))

"""Measures `shoal exec --send` to another node, compared with `tar` through the same sshd. Prints JSON.

    python tests/bench/jobs/send.py [rounds] [MiB of the large file]

It starts two agents and an sshd on loopback. `first_s` is the time from the start of `shoal exec` until the command
runs, with empty stores on both sides, and `again_s` that of an unchanged folder. `whole_s` also counts the removal of
the copy, which `tar` does not do. `peak_mb` is the largest resident size of `shoal exec`.
"""

import contextlib
import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

SHOAL = str(Path(sys.executable).with_name("shoal"))


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def start_sshd(stack, directory):
    """Returns the ssh command that reaches it under any host name."""
    port = free_port()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key"], check=True)
    options = [f"ListenAddress=127.0.0.1:{port}", f"AuthorizedKeysFile={directory}/key.pub", "StrictModes=no"]
    options += ["PidFile=none", "UsePAM=no", f"SetEnv=XDG_STATE_HOME={directory}/away"]
    if os.getuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)
    line = ["/usr/sbin/sshd", "-D", "-f", os.devnull, "-h", directory / "key", *(f"-o{each}" for each in options)]
    stack.callback(stack.enter_context(subprocess.Popen(line)).terminate)
    (directory / "known").write_text(f"* {(directory / 'key.pub').read_text()}")
    client = [f"Port={port}", "HostName=127.0.0.1", f"UserKnownHostsFile={directory}/known", "IdentityAgent=none"]
    return " ".join(["ssh", "-F", os.devnull, "-i", f"{directory}/key", *(f"-o{each}" for each in client)])


def start_agents(stack, directory):
    seed = f"127.0.0.1:{free_port()}"
    for name, words in (("home", ["--bind", seed]), ("away", ["--bind", "127.0.0.1:0", "--join", seed])):
        line = [SHOAL, "run", "--until-eof", "--config", os.devnull, "--name", name, *words]
        line += ["--state-dir", f"{directory}/{name}.state", "--socket", f"{directory}/{name}.sock"]
        stack.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL))
    subprocess.run(
        [SHOAL, "--socket", f"{directory}/home.sock", "wait", "--members", "2"], capture_output=True, check=True
    )


def start_cluster(stack, directory):
    """Starts the sshd and the agents, and returns the environment for the commands of the node `home`."""
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    environment |= {"SHOAL_SSH": start_sshd(stack, directory), "XDG_STATE_HOME": f"{directory}/home"}
    start_agents(stack, directory)
    return environment | {"SHOAL_API_SOCKET": f"{directory}/home.sock"}


def make_inputs(project, large_mib):
    (project / "large").mkdir(parents=True)
    with (project / "large/weights").open("wb") as file:
        file.writelines(os.urandom(1 << 20) for _ in range(large_mib))
    for number in range(10_000):
        (folder := project / "small" / str(number // 100)).mkdir(parents=True, exist_ok=True)
        (folder / f"{number}.py").write_bytes(os.urandom(200 + number * 37 % 6000))


def time_exec(name, project, environment):
    """Returns the seconds until the command runs and until `exec` ends, and its peak memory in MB."""
    line = [SHOAL, "exec", "--wait", "--on", "away", "--send", name, "--", "echo", "here"]
    began = time.perf_counter()
    process = subprocess.Popen(line, cwd=project, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    assert process.stdout.readline() == b"here\n"
    started = time.perf_counter() - began
    _, status, usage = os.wait4(process.pid, 0)
    assert status == 0
    return started, time.perf_counter() - began, usage.ru_maxrss / 1024


def one_round(name, directory, environment):
    for folder in ("home", "away", "tar"):
        shutil.rmtree(directory / folder, ignore_errors=True)
    (directory / "tar").mkdir()
    os.sync()
    began = time.perf_counter()
    script = f"tar -c {name} | $SHOAL_SSH away tar -x -C {directory}/tar"
    subprocess.run(["sh", "-ec", script], cwd=directory / "project", env=environment, check=True)
    tar_s = time.perf_counter() - began
    os.sync()
    first_s, whole_s, peak_mb = time_exec(name, directory / "project", environment)
    again_s = time_exec(name, directory / "project", environment)[0]
    figures = {"tar_s": tar_s, "first_s": first_s, "whole_s": whole_s, "again_s": again_s, "peak_mb": peak_mb}
    return figures | {"ratio": first_s / tar_s}


def main():
    rounds, large_mib = [*map(int, sys.argv[1:]), *(3, 1024)[len(sys.argv) - 1 :]]
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        environment = start_cluster(stack, directory)
        make_inputs(directory / "project", large_mib)
        for name in ("small", "large"):
            results = [one_round(name, directory, environment) for _ in range(rounds)]
            medians = {key: round(statistics.median(each[key] for each in results), 2) for key in results[0]}
            print(json.dumps({"input": name, "rounds": rounds, **medians}), flush=True)


if __name__ == "__main__":
    main()

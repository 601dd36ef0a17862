"""Fakes of a training job and of the launchers and container engines around it, for tests of stopping jobs.

The test copies this file under each name in `PROGRAMS`, and the file's name selects the program. Each fake launcher
reacts to SIGTERM like the real one, except that it kills its child at once where the real one waits some seconds. The
programs log their events to the file `notes` in the working directory.
"""

import contextlib
import json
import os
import signal
import socket
import socketserver
import subprocess
import sys
import time
from pathlib import Path


def note(text, name="notes"):
    """Appends `text` as a line to the file `name`, which the test reads."""
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def rename(name):
    """Sets the name of this process, as `ps` shows it."""
    Path("/proc/self/comm").write_text(name)


def exit_code(process):
    """Waits for a process, and returns its exit code as a shell reports it: 128 + N after a kill by signal N."""
    code = process.wait()
    return code if code >= 0 else 128 - code


def train(*modes):
    """Stands in for a training job, for testing that shoal lets a job save a checkpoint when it is stopped.

    The job saves after SIGTERM or SIGINT, and then exits. The save succeeds only if the job's data loader process is
    still alive, and its output is still writable. `modes` change the job's behaviour:

    - "plain": install no signal handlers
    - "hangs": never exit
    - "computes": keep a CPU busy
    - "tee": save only after the process that reads stdout has exited
    """
    received_signals = []

    def record_signal(number, _frame):
        note(signal.Signals(number).name)
        received_signals.append(number)

    if "plain" not in modes:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, record_signal)
    loader_pid = _fork_data_loader()
    note(os.getpid(), "pids")
    while not received_signals or "hangs" in modes:
        time.sleep(0 if "computes" in modes else 0.02)

    # Pause before saving. If shoal wrongly sends a further signal, the signal then has time to arrive and be noticed.
    time.sleep(0.5)
    # In the mode "tee", wait until the `tee` process that reads this program's output has exited. Its pid is in the
    # file "reader".
    while "tee" in modes and Path(f"/proc/{int(Path('reader').read_text())}/fd/0").exists():
        time.sleep(0.02)
    # Write more than a pipe can buffer, so that the write completes only if some process reads the output.
    sys.stdout.write("data\n" * 20_000)
    sys.stdout.flush()
    sys.stderr.write("saving\n")
    is_loader_alive = os.waitpid(loader_pid, os.WNOHANG)[0] == 0
    if is_loader_alive:
        note("saved")


def _fork_data_loader():
    """Forks a child that imitates a PyTorch data loader, and returns its pid once its signal handlers are installed.

    The child exits at SIGTERM or when its parent exits, and ignores SIGINT.
    """
    parent_pid = os.getpid()
    ready_reader, ready_writer = os.pipe()
    loader_pid = os.fork()
    if loader_pid == 0:
        rename("pt_data_worker")
        signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        os.write(ready_writer, b".")
        while os.getppid() == parent_pid:
            time.sleep(0.05)
        os._exit(0)
    os.read(ready_reader, 1)
    return loader_pid


def serve(port):
    """Stands in for a busy model server, for testing that shoal lets a request finish before it stops a server.

    Each TCP request is a number of seconds. The server sends "first" at once, uses the CPU for that many seconds, and
    then sends "rest".
    """
    with socket.create_server(("127.0.0.1", int(port))) as server:
        note(os.getpid(), "pids")
        while True:
            with server.accept()[0] as client, contextlib.suppress(OSError, ValueError):
                end = float(client.recv(100)) + time.monotonic()
                client.sendall(b"first")
                while time.monotonic() < end:
                    pass
                client.sendall(b"rest")


def launch(command, at_sigterm, **how):
    """Runs `command` as a child, and returns its exit code. If this process gets SIGTERM, calls `at_sigterm(child)`."""
    child = subprocess.Popen(command, **how)
    signal.signal(signal.SIGTERM, lambda *_: at_sigterm(child))
    return exit_code(child)


def launch_and_signal_group(*command):
    """Imitates a launcher such as mpirun, which forwards SIGTERM to the new process group of its command."""
    return launch(command, lambda child: os.killpg(child.pid, signal.SIGTERM), start_new_session=True)


def launch_and_forward_sigterm(_verb, *command):
    """Imitates a launcher such as `uv run`, which forwards SIGTERM to its child, here after 0.1 s."""
    return launch(command, lambda child: (time.sleep(0.1), child.terminate()))


def pixi(verb, *command):
    """Imitates `pixi run` with two tasks. The first task is the command, and the second runs only if it succeeds."""
    code = launch_and_forward_sigterm(verb, *command)
    if code == 0:
        note("published", "tasks")
    return code


def launch_and_kill_at_sigterm(_verb, *command):
    """Imitates a launcher such as `accelerate launch`, which reacts to SIGTERM by killing its child with SIGKILL."""
    return launch(command, subprocess.Popen.kill)


def torchrun(*command):
    """Imitates torchrun.

    With `--max-restarts`, restarts the command forever. Otherwise forwards SIGTERM to the command.
    """
    rename("pt_elastic")
    if command[0] != "--max-restarts":
        return launch_and_signal_group(*command)
    while True:
        subprocess.run(command[1:], start_new_session=True, check=False)


def conda(_verb, *command):
    """Imitates `conda run`, which runs the command under a shell, buffers its output, and forwards no signals."""
    done = subprocess.run(["sh", "-c", '"$@"; exit $?', "sh", *command], capture_output=True, check=False)
    sys.stderr.buffer.write(done.stderr)
    return done.returncode


def conmon(*command):
    """Imitates Podman's container monitor: daemonises, starts the command, prints its pid, and forwards SIGTERM."""
    if os.fork() == 0:
        os.setsid()
        child = subprocess.Popen(command, start_new_session=True, stdout=subprocess.DEVNULL)
        signal.signal(signal.SIGTERM, lambda *_: child.terminate())
        os.write(1, b"%d\n" % child.pid)
        child.wait()


def podman(_verb, _image, *command):
    """Imitates `podman run`, which starts the command under conmon and forwards SIGTERM to the command.

    The file `name` exists until the container has exited, like the reservation of a container's name.
    """
    Path("name").touch()
    monitor = subprocess.Popen(["conmon", *command], stdout=subprocess.PIPE)
    container = int(monitor.stdout.readline())
    signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.1), os.kill(container, signal.SIGTERM)))
    monitor.communicate()
    Path("name").unlink()


def docker(verb, *arguments):
    """Imitates the Docker CLI, by sending the subcommand `verb` to a fake daemon. Returns the CLI's exit code.

    A foreground `docker run` forwards signals to its container, and waits for the container to exit. As with the real
    Docker, the container keeps running if the CLI is killed.
    """

    def call_daemon(*request):
        with socket.socket(socket.AF_UNIX) as daemon:
            daemon.connect(os.environ["DOCKER_HOST"].removeprefix("unix://"))
            daemon.sendall(json.dumps(request).encode() + b"\n")
            return daemon.makefile().read()

    def forward_signal(number, _frame):
        name = signal.Signals(number).name.removeprefix("SIG")
        call_daemon("kill", f"--signal={name}", container_id)

    note(verb, "calls")
    is_foreground_run = verb == "run" and "-d" not in arguments
    if not is_foreground_run:
        sys.stdout.write(call_daemon(verb, *arguments))
        return 0
    note(os.getpid(), "client")
    forwarded_signals = signal.SIGINT, signal.SIGTERM, signal.SIGSTKFLT
    for number in forwarded_signals:
        signal.signal(number, forward_signal)
    # Block the signals while the container starts, because their handler needs the container's id.
    signal.pthread_sigmask(signal.SIG_BLOCK, forwarded_signals)
    container_id = call_daemon(verb, *arguments)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, forwarded_signals)
    return int(call_daemon("wait", container_id))


class DockerRequest(socketserver.StreamRequestHandler):
    """Handles one request to the fake Docker daemon. A container is a plain child process, and its id is its pid."""

    def handle(self):
        with contextlib.suppress(BrokenPipeError):
            self.wfile.write(str(self.answer(self.server.containers, *json.loads(self.rfile.readline()))).encode())

    def answer(self, containers, verb, *arguments):
        """Executes a Docker subcommand such as `run`, `ps`, `wait` or `kill`, and returns the response for the CLI.

        `containers` maps each container id to the container's process and the flags of its `docker run`.
        """
        if verb == "run":
            image_index = arguments.index("image")
            process = subprocess.Popen(arguments[image_index + 1 :], stdout=subprocess.DEVNULL)
            containers[str(process.pid)] = process, arguments[:image_index]
            return process.pid
        if verb == "ps":
            # `docker ps --filter=label=X` lists the running containers that were started with `--label=X`.
            label = arguments[-1].replace("--filter=", "--")
            return "\n".join(
                pid for pid, (child, flags) in containers.items() if label in flags and child.poll() is None
            )
        process, flags = containers[arguments[-1]]
        if verb == "wait":
            return exit_code(process)
        if verb == "kill":
            name = arguments[0].partition("--signal=")[2] or "KILL"
            # Drop the signal SIGSTKFLT unless the container was started with --init, as happens in a real container.
            # There the command would be process 1, which ignores signals that it does not handle. This matters because
            # shoal kills containers with SIGSTKFLT.
            if name != "STKFLT" or "--init" in flags:
                process.send_signal(signal.Signals[f"SIG{name}"])
        return process.pid


def dockerd():
    server = socketserver.ThreadingUnixStreamServer("daemon", DockerRequest)
    server.containers = {}
    os.write(1, b"ready\n")
    server.serve_forever()


PROGRAMS = {
    **{program.__name__: program for program in (train, serve, torchrun, conda, conmon, podman, docker, dockerd)},
    "mpirun": launch_and_signal_group,
    "accelerate": launch_and_kill_at_sigterm,
    "micromamba": launch_and_kill_at_sigterm,
    "uv": launch_and_forward_sigterm,
    "pixi": pixi,
}

if __name__ == "__main__":
    sys.exit(PROGRAMS[Path(sys.argv[0]).name](*sys.argv[1:]))

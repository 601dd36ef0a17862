"""The steps of `shoal demo`: it starts five agents, queries them, kills a node, and runs jobs and workers.

One agent, the local node, reports this machine's real hardware. The other four simulate hardware through their labels.
All files are in one temporary directory. When the demo finishes or the user presses Ctrl-C, the agents are stopped and
the files are removed. If the demo is killed with SIGKILL, the directory remains, and the agents stop by themselves.
"""

import contextlib
import os
import platform
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Mapping
from pathlib import Path
from subprocess import Popen
from types import MappingProxyType

from ...client.client import Client
from ...client.values import Worker
from ...errors import ShoalError
from .caller import DemoProxyClient
from .processes import DemoCluster, DemoFailed

# The labels of the four simulated nodes, by node name. Memory is in MiB. As on real GPUs, the usable memory
# (`gpu_memory_mb`) is less than the total (`gpu_vram_mb`), because the driver reserves some.
HARDWARE: Mapping[str, Mapping[str, bool | int | str]] = MappingProxyType(
    {
        "gpu-box": {
            "arch": "amd64", "region": "us-east", "cpu_count": 32, "ram_mb": 131072, "tool_git": True,
            "gpu_nvidia": True, "gpu_count": 2, "gpu_name": "NVIDIA GeForce RTX 4090", "gpu_vram_mb": 24564,
            "gpu_memory_mb": 24114, "tool_ollama": True,
        },
        "small-gpu": {
            "arch": "amd64", "region": "eu-west", "cpu_count": 8, "ram_mb": 32768, "tool_git": True,
            "gpu_nvidia": True, "gpu_count": 1, "gpu_name": "Tesla T4", "gpu_vram_mb": 15360,
            "gpu_memory_mb": 14912, "tool_ollama": True,
        },
        "big-memory": {
            "arch": "amd64", "region": "us-east", "cpu_count": 96, "ram_mb": 1048576, "tool_git": True,
            "gpu_nvidia": False,
        },
        "arm-box": {
            "arch": "arm64", "region": "eu-west", "cpu_count": 64, "ram_mb": 262144, "tool_docker": True,
            "gpu_nvidia": False,
        },
    }
)  # fmt: skip
FIND_REQUIREMENTS = (
    "gpu_nvidia, gpu_vram_mb>=20GiB, region=us-east",
    "(arch=arm64 | ram_mb>=500GiB)",
)
PLACE_ARGUMENTS = ("--tool", "git", "run a 13b model")
UNSATISFIABLE_REQUIREMENT = "gpu_nvidia, gpu_count>=4"
VICTIM_NODE = "gpu-box"
LARGE_GPU = "gpu_vram_mb>=20GiB"
# This shell script is the demo's job. It prints its node and GPU, and then runs until its stdin is closed.
_JOB_SCRIPT = """\
echo "job $1 runs on $SHOAL_NODE with CUDA_VISIBLE_DEVICES=$CUDA_VISIBLE_DEVICES"
cat >/dev/null
echo "job $1 is done"
"""
# This shell script is one task of the demo's job array. Task 3 fails on its first attempt, to demonstrate a retry.
_ARRAY_TASK_SCRIPT = """\
echo "seed $1 on $SHOAL_NODE, attempt $SHOAL_ATTEMPT"
if [ "$1" = 3 ] && [ "$SHOAL_ATTEMPT" = 1 ]; then echo "loss is NaN" >&2; exit 1; fi
"""
# This Python program is the demo's worker: an HTTP server that responds with its own address. It exits when the demo
# does. To simulate a power cut, it stops responding while the file `NODE.off` exists, and exits when that file is
# removed.
_WORKER_PROGRAM = """\
import http.server, os, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"127.0.0.1:%d" % server.server_port)
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
server.timeout, off = 0.1, os.environ["SHOAL_NODE"] + ".off"
while os.path.exists("serve.py") and not os.path.exists(off):
    os.kill({demo}, 0)
    server.handle_request()
while os.path.exists("serve.py") and os.path.exists(off):
    os.kill({demo}, 0)
    time.sleep(0.1)
"""
# The routing keys of the demo's HTTP requests. The proxy sends requests with the same key to the same worker.
ROUTING_KEYS = tuple(f"user-{number}" for number in range(60))
POLL_SECONDS = 0.02
WAIT_SECONDS = 20.0
# The exit code that shells use for Ctrl-C.
INTERRUPTED = 128 + 2
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def main(*, keep: bool = False) -> int:
    """Runs the demo, and returns its exit code. With `keep`, a successful demo leaves the cluster running."""
    stop_signals = StopSignalHandler()
    directory = Path(tempfile.mkdtemp(prefix="shoal-demo-"))
    cluster = DemoCluster(directory, defer_signals=stop_signals.deferred)
    is_left_running = False
    try:
        try:
            # Allow Ctrl-C only now, inside the `try` block whose `finally` clause cleans up.
            stop_signals.end_deferral()
            _run_demo_steps(cluster)
            if keep:
                _print_kept_cluster_instructions(cluster)
                cluster.detach()
                is_left_running = True
        finally:
            stop_signals.ignore_signals()
    except DemoFailed as failure:
        print(f"shoal demo: {failure}", file=sys.stderr)
        return ShoalError.exit_code
    except KeyboardInterrupt:
        print("\nstopping the five agents ...", file=sys.stderr)
        return INTERRUPTED
    finally:
        # Call `ignore_signals` a second time, because a signal may have interrupted the first call.
        stop_signals.ignore_signals()
        if not is_left_running:
            try:
                cluster.stop()
            finally:
                shutil.rmtree(directory, ignore_errors=True)
    if not is_left_running:
        _print_and_flush("All agents are stopped and their files removed. Next: docs/start/tutorial.md.")
    return 0


class StopSignalHandler:
    """Turns SIGINT, SIGTERM and SIGHUP into KeyboardInterrupt, but defers them during critical sections.

    Signals are deferred from construction until the first call of `end_deferral`, and inside a `deferred` block. After
    `ignore_signals`, they have no effect.
    """

    def __init__(self) -> None:
        # Count the nested deferrals. The count starts at 1, so that signals are deferred until the caller is ready to
        # catch KeyboardInterrupt.
        self._deferral_depth = 1
        self._has_received_signal = False
        for number in _STOP_SIGNALS:
            signal.signal(number, self._handle_signal)

    def _handle_signal(self, _signal_number: int, _frame: object) -> None:
        self._has_received_signal = True
        if not self._deferral_depth:
            raise KeyboardInterrupt

    def end_deferral(self) -> None:
        """Ends one level of signal deferral. At the last level, raises KeyboardInterrupt if a signal has arrived."""
        self._deferral_depth -= 1
        if self._has_received_signal and not self._deferral_depth:
            raise KeyboardInterrupt

    @contextlib.contextmanager
    def deferred(self) -> Generator[None]:
        """Defers stop signals such as SIGINT until the end of the `with` block."""
        self._deferral_depth += 1
        try:
            yield
        finally:
            self.end_deferral()

    def ignore_signals(self) -> None:
        """Ignores further signals, so that a second Ctrl-C does not interrupt the cleanup."""
        self._deferral_depth += 1
        # Use SIG_IGN instead of a handler that does nothing, because Python restores the default action of handled
        # signals while the interpreter exits.
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)


def _run_demo_steps(cluster: DemoCluster) -> None:
    """Starts the cluster, and then demonstrates queries, a node failure, claims, jobs and workers."""
    local_node = _start_five_agents(cluster)

    _run_and_print_command(cluster, local_node, "members")
    for requirement in FIND_REQUIREMENTS:
        _run_and_print_command(cluster, local_node, "find", requirement)
    _run_and_print_command(cluster, local_node, "place", *PLACE_ARGUMENTS)
    _run_and_print_command(cluster, local_node, "explain", UNSATISFIABLE_REQUIREMENT, "small-gpu")

    _demonstrate_node_failure(cluster, local_node)

    # If this machine has real GPUs, cordon its node so that the demo's jobs are placed only on simulated GPUs.
    if cluster.client(local_node).show(local_node).get("gpu_count"):
        _print_and_flush("This machine has real GPUs, which the demo must not use.")
        _run_and_print_command(cluster, local_node, "cordon")
    _wait_until("the GPUs to be known again", lambda: _has_node_with_two_free_gpus(cluster.client(local_node)))
    _demonstrate_half_gpu_claim(cluster, local_node)
    _demonstrate_waiting_jobs(cluster, local_node)
    _demonstrate_job_array(cluster, local_node)
    _demonstrate_supervised_workers(cluster, local_node)


def _start_five_agents(cluster: DemoCluster) -> str:
    """Starts one real and four simulated agents, and waits until every agent knows all five nodes.

    Returns the name of the local node, which reports this machine's real hardware.
    """
    _print_and_flush("Starting five agents on 127.0.0.1: one shows this machine, four simulate other hardware ...")
    started_at = time.monotonic()
    short_host_name = platform.node().partition(".")[0] or "this-machine"
    local_node = short_host_name[:63]
    if local_node in HARDWARE:
        # Avoid a clash with the name of a simulated node.
        local_node = f"{local_node}-here"

    cluster.start_agent(local_node, {"region": "us-east"}, simulated=False)
    seed_address = cluster.wait_for_gossip_address(local_node)
    for name, labels in HARDWARE.items():
        cluster.start_agent(name, labels, simulated=True, seed=seed_address)
    for name in HARDWARE:
        cluster.wait_for_gossip_address(name)
    ready_at = time.monotonic()

    _wait_until(
        "every agent to know all five with their records",
        lambda: all(_knows_all_nodes(client) for client in cluster.clients()),
    )
    _print_and_flush(
        f"All agents were ready after {ready_at - started_at:.1f} s, and {time.monotonic() - ready_at:.2f} s later "
        "every agent knew all five nodes and their hardware.\n"
    )
    return local_node


def _has_node_with_two_free_gpus(client: Client) -> bool:
    return bool(client.call("find", {"gpus": 2})["nodes"])


def _demonstrate_node_failure(cluster: DemoCluster, local_node: str) -> None:
    """Kills one agent and restarts it, and prints how quickly the other agents notice each change.

    Raises DemoFailed unless the node returns with the same node id and a higher generation (start counter).
    """
    before = cluster.client(local_node).show(VICTIM_NODE)
    survivors = [name for name in cluster.agent_names() if name != VICTIM_NODE]

    def all_survivors_report(state: str) -> bool:
        return all(_get_victim_node_state(cluster, name) == state for name in survivors)

    _print_and_flush(f"Killing {VICTIM_NODE} with SIGKILL; the other agents must detect it ...")
    killed_at = time.monotonic()
    cluster.kill_agent(VICTIM_NODE)
    _wait_until("every other agent to detect the failure", lambda: all_survivors_report("dead"))
    detection_s = time.monotonic() - killed_at
    _print_and_flush(f"Every one of the {len(survivors)} other agents showed it as dead after {detection_s:.1f} s.\n")
    _run_and_print_command(cluster, local_node, "find", FIND_REQUIREMENTS[0])

    _print_and_flush(f"Starting {VICTIM_NODE} again with its state directory ...")
    restarted_at = time.monotonic()
    cluster.start_agent(
        VICTIM_NODE, HARDWARE[VICTIM_NODE], simulated=True, seed=cluster.wait_for_gossip_address(local_node)
    )
    _wait_until("every agent to show the restarted node as alive", lambda: all_survivors_report("alive"))
    after = cluster.client(local_node).show(VICTIM_NODE)
    if after.node_id != before.node_id or after.generation <= before.generation:
        raise DemoFailed(
            f"{VICTIM_NODE} came back as {after.node_id} in generation {after.generation}; "
            f"expected {before.node_id} in a generation above {before.generation}"
        )
    recovery_s = time.monotonic() - restarted_at
    _print_and_flush(
        f"All agents showed it alive again after {recovery_s:.1f} s: the same node {after.node_id[:8]}, "
        f"generation {before.generation} -> {after.generation}.\n"
    )


def _demonstrate_half_gpu_claim(cluster: DemoCluster, local_node: str) -> None:
    """Demonstrates a fractional claim: while half a GPU is claimed, no node has two free GPUs."""
    _print_and_flush("Claiming half a GPU, wherever one is free ...\n")
    _run_and_print_command(cluster, local_node, "find", "--gpus", "2")
    claim_flags = ("--anywhere", "--id", "half", "--gpus", "0.5", "--require", LARGE_GPU, "--note", "notebook")
    _run_and_print_command(cluster, local_node, "claim", *claim_flags)
    _run_and_print_command(cluster, local_node, "gpus")
    _wait_until("the claim to be known", lambda: not _has_node_with_two_free_gpus(cluster.client(local_node)))
    _run_and_print_command(cluster, local_node, "find", "--gpus", "2")
    _run_and_print_command(cluster, local_node, "release", "half")


def _demonstrate_waiting_jobs(cluster: DemoCluster, local_node: str) -> None:
    """Starts three jobs that compete for two GPUs, so that the third job has to wait for the first.

    Each job runs until its stdin is closed, so the order of events is the same on a slow machine.
    """
    _print_and_flush(
        "Three jobs for the two large GPUs. Each job is a script that prints its GPU, and exits when told to ...\n"
    )
    (cluster.directory / "train.sh").write_text(_JOB_SCRIPT, encoding="utf-8")
    jobs: list[Popen[str]] = []
    for job_number in "123":
        arguments = ("exec", "--gpus", "1", "--gpu-memory", "20GiB", "--wait", "--", "sh", "train.sh", job_number)
        _print_and_flush(f"$ shoal {shlex.join(arguments)} &")
        jobs.append(cluster.start_command(local_node, *arguments))
        _print_and_flush(jobs[-1].stdout.readline().rstrip())  # pyright: ignore[reportOptionalMemberAccess]
    _print_and_flush("")
    _run_and_print_command(cluster, local_node, "claims", "--all")

    # Finish the first job, which frees a GPU, and show that the third job then starts.
    first, second, third = jobs
    _print_and_flush(cluster.finish_command(first).rstrip())
    _print_and_flush(third.stdout.readline().rstrip())  # pyright: ignore[reportOptionalMemberAccess]
    _print_and_flush(cluster.finish_command(second) + cluster.finish_command(third))
    if failure_codes := [job.returncode for job in jobs if job.returncode]:
        raise DemoFailed(f"a job ended with {failure_codes[0]}")


def _demonstrate_job_array(cluster: DemoCluster, local_node: str) -> None:
    """Demonstrates a job array: submits six tasks, shows that one fails, and retries the failed task."""
    _print_and_flush("A sweep of six seeds, which needs no terminal. Seed 3 fails at its first attempt ...\n")
    (cluster.directory / "seed.sh").write_text(_ARRAY_TASK_SCRIPT, encoding="utf-8")
    _run_and_print_command(cluster, local_node, "submit", "--gpus", "1", "--array", "1-6", "--", "sh", "seed.sh", "{}")
    for command in ("wait --job 1", "jobs", "logs 1_3", "retry 1"):
        _run_and_print_command(cluster, local_node, *command.split())
    if code := _run_and_print_command(cluster, local_node, "wait", "--job", "1"):
        raise DemoFailed(f"the wait for the sweep ended with {code}")
    _run_and_print_command(cluster, local_node, "jobs", "1")


def _demonstrate_supervised_workers(cluster: DemoCluster, local_node: str) -> None:
    """Runs three HTTP workers behind a proxy, and shows that no request fails when a node loses power."""
    _print_and_flush("A supervisor keeps three workers running. Each is a small web server ...\n")
    worker_script = cluster.directory / "serve.py"
    worker_script.write_text(_WORKER_PROGRAM.format(demo=os.getpid()), encoding="utf-8")
    supervise_arguments = ("supervise", "embed", "--count", "3", "--cpus", "1", "--avoid", local_node, "--")
    _print_and_flush(f"$ shoal {shlex.join(supervise_arguments)} python serve.py {{port}} &\n")
    try:
        worker_command = (sys.executable, "-S", "serve.py", "{port}")
        supervisor = cluster.start_command(local_node, *supervise_arguments, *worker_command, until_eof=True)
        _wait_until("three workers", lambda: len(_list_ready_workers(cluster, local_node)) == 3)
        _run_and_print_command(cluster, local_node, "workers", "embed")

        # Start the proxy on a free port. Its first line of output contains its URL.
        proxy_arguments = ("proxy", "embed", "--listen", "127.0.0.1:0")
        _print_and_flush(f"$ shoal {shlex.join(proxy_arguments)} &")
        proxy = cluster.start_command(local_node, *proxy_arguments, until_eof=True)
        first_line = proxy.stdout.readline()  # pyright: ignore[reportOptionalMemberAccess]
        _print_and_flush(first_line)
        proxy_address = first_line.partition("http://")[2].strip()

        lost_node = _demonstrate_power_cut(cluster, local_node, DemoProxyClient(proxy_address)).node
        _print_and_flush(f"The proxy's log:\n{cluster.finish_command(proxy)}")
        _print_and_flush("The supervisor's log:")
        supervisor_log = cluster.finish_command(supervisor).splitlines()
        # Hide the log line about the exit of the worker that "lost power". A node that had really lost power could not
        # report that exit.
        _print_and_flush("\n".join(line for line in supervisor_log if line and "shoal logs" not in line) + "\n")

        _print_and_flush(f"{lost_node} gets its power back, and the workers are stopped ...\n")
        cluster.start_agent(
            lost_node, HARDWARE[lost_node], simulated=True, seed=cluster.wait_for_gossip_address(local_node)
        )
        _wait_until("all five nodes again", lambda: _knows_all_nodes(cluster.client(local_node)))
        _wait_until("the lost worker's end", lambda: len(cluster.client(local_node).workers("embed")) == 3)
        _run_and_print_command(cluster, local_node, "supervise", "embed", "--count", "0")
    finally:
        # Delete the workers' script, which makes any remaining workers exit.
        worker_script.unlink()


def _demonstrate_power_cut(cluster: DemoCluster, local_node: str, proxy_client: DemoProxyClient) -> Worker:
    """Simulates a power cut on one worker's node while requests go through the proxy, and returns the lost worker.

    Prints how long the replacement took, and how many routing keys are still served by the same worker.
    """
    node_by_address = {worker.handle: worker.node for worker in _list_ready_workers(cluster, local_node)}
    # Each worker responds with its own address, so the responses show which worker serves each routing key.
    address_before = proxy_client.request_each_key(ROUTING_KEYS)
    victim = _list_ready_workers(cluster, local_node)[0]

    def do_three_other_workers_respond() -> bool:
        return len(set(proxy_client.request_each_key(ROUTING_KEYS).values()) - {victim.handle}) == 3

    _print_and_flush(
        f"A client calls that URL with {len(ROUTING_KEYS)} keys, and never retries. Now {victim.node} loses power ..."
    )
    power_cut_at = time.monotonic()
    # Create a marker file, which makes the simulated worker stop responding for as long as the file exists.
    power_off_file = cluster.directory / f"{victim.node}.off"
    with cluster.simulate_power_cut(victim.node):
        power_off_file.touch()
        _wait_until("the replacement", do_three_other_workers_respond)
    power_off_file.unlink()
    replacement_s = time.monotonic() - power_cut_at

    address_after = proxy_client.request_each_key(ROUTING_KEYS)
    unmoved_keys = [key for key in ROUTING_KEYS if address_after[key] == address_before[key]]
    example_key = unmoved_keys[0]
    example_node = node_by_address[address_before[example_key]]
    _print_and_flush(
        f"All {len(proxy_client.latencies_s)} requests were answered. "
        f"The slowest took {max(proxy_client.latencies_s):.1f} s: "
        "the proxy retried it once gossip had declared the node dead.\n"
        f"A replacement answered after {replacement_s:.1f} s. "
        f"Of {len(ROUTING_KEYS)} keys, {len(unmoved_keys)} stay where they were,"
        f" such as {example_key} on {example_node}.\n"
        "The other keys belonged to the lost worker, or moved to the new worker.\n"
    )
    _run_and_print_command(cluster, local_node, "workers", "embed", "--key", example_key)
    return victim


def _list_ready_workers(cluster: DemoCluster, local_node: str) -> list[Worker]:
    return [worker for worker in cluster.client(local_node).workers("embed") if worker.state == "ready"]


def _run_and_print_command(cluster: DemoCluster, agent_name: str, *arguments: str) -> int:
    """Runs a `shoal` command against the named agent, and returns the exit code.

    The command and its output are printed, as they would appear in a terminal.
    """
    _print_and_flush(f"$ shoal {shlex.join(arguments)}")
    _print_and_flush(cluster.finish_command(process := cluster.start_command(agent_name, *arguments)))
    return process.returncode


def _knows_all_nodes(client: Client) -> bool:
    """Returns True if the client's agent sees all five nodes as alive, and has received their labels."""
    nodes = client.members(labels=["arch"], states=["alive"])
    return len(nodes) == len(HARDWARE) + 1 and all(node.labels for node in nodes)


def _get_victim_node_state(cluster: DemoCluster, agent_name: str) -> str:
    """Returns the membership state (such as "dead") that one agent reports for the node that the demo kills."""
    return cluster.client(agent_name).show(VICTIM_NODE).state


def _wait_until(description: str, condition: Callable[[], bool]) -> None:
    """Polls until the condition is true. Raises DemoFailed, with `description` in the message, on a timeout."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise DemoFailed(f"timed out after {WAIT_SECONDS:.0f} s waiting for {description}")
        time.sleep(POLL_SECONDS)


def _print_kept_cluster_instructions(cluster: DemoCluster) -> None:
    """Prints how to use and how to stop the cluster that `shoal demo --keep` leaves running."""
    _print_and_flush(f"The cluster keeps running; its files are in {cluster.directory}. Use any of its agents:")
    for name in cluster.agent_names():
        _print_and_flush(f"  shoal --socket {shlex.quote(cluster.socket_path(name))} members")
    local_node = cluster.agent_names()[0]
    variables = " ".join(
        f"{name}={shlex.quote(value)}" for name, value in cluster.command_variables(local_node).items()
    )
    _print_and_flush(
        f"To run jobs on its simulated nodes:\n  export {variables}\n  shoal exec --gpus 1 -- printenv SHOAL_NODE"
    )
    _print_and_flush(f"Its status page:\n  http://{cluster.client(local_node).status()['http'][-1]}/")
    pids = " ".join(str(pid) for pid in cluster.agent_pids())
    _print_and_flush(f"Stop it with:\n  kill {pids}; rm -r {shlex.quote(str(cluster.directory))}")


def _print_and_flush(text: str) -> None:
    print(text, flush=True)

"""Jobs and workers in real Docker and rootless Podman: a stopped container saves, and leaves its GPU and its name."""

import contextlib
import re
import shlex

import pages
import pytest

pytestmark = [
    pytest.mark.big,
    pytest.mark.root,
    pytest.mark.needs("unshare", "nsenter", "ip", "cc"),
    pytest.mark.xdist_group("containers"),
    pytest.mark.timeout(600),
]

DOCKER = re.search(r"-- (docker run .*) my-image", pages.read("docs/guides/jobs.md"))[1]
PODMAN = DOCKER.replace("docker", "podman").replace("--gpus all", "--device nvidia.com/gpu=all")
LINES = {
    "docker": DOCKER,
    "podman": PODMAN,
    # Podman's first run after a boot starts more processes. `migrate` restores that state.
    "podman-first-run": shlex.join(["sh", "-c", f'podman system migrate && exec {PODMAN} "$@"', "sh"]),
    "docker-without-init": DOCKER.replace(" --init", ""),
    "podman-without-init": PODMAN.replace(" --init", ""),
    "docker-in-a-script": shlex.join(["sh", "-c", f'exec {DOCKER} "$@"', "sh"]),
}
# "Host" is the machine's private network.
IMAGE = "--network host -v /usr:/usr:ro -v /srv:/srv my-image"
PROGRAM = f"{IMAGE} python3 /srv/gpu_program.py"


def containers(box):
    return box.run("docker ps -aq && podman ps -aq").split()


def submit(box, eventually, options, command):
    job = box.run(f"shoal submit --gpus 1 {options} -- {command}")
    eventually(lambda: box.events(0)[-1:] == ["started"], "the trainer's start")
    return job


def wait_for_end(box, job):
    """Waits for the job, checks that its trainer and its container are gone by then, and returns the job's state."""
    box.run(f"shoal wait --job {job}; flock -n gpu-0.events true")
    assert containers(box) == []
    return box.run(f"shoal jobs {job}")


@pytest.mark.parametrize("line", LINES)
def test_cancelled_container_job_gets_one_sigterm_and_saves_its_checkpoint(box, eventually, line):
    job = submit(box, eventually, "--grace 10m", f"{LINES[line]} {PROGRAM} saves")
    box.run(f"shoal cancel {job}")
    assert "cancelled" in wait_for_end(box, job)
    assert box.events(0) == ["started", "sigterm", "saved"]
    assert "saving" in box.run(f"shoal logs {job}")


@pytest.mark.parametrize("line", ["docker", "podman", "podman-first-run"])
def test_a_container_that_exits_gets_no_warning(box, line):
    assert box.run(f"shoal exec --gpus 1 -- {LINES[line]} {IMAGE} echo done 2>&1") == "done"


@pytest.mark.parametrize("line", LINES)
def test_container_that_ignores_sigterm_is_killed_and_frees_its_gpu_and_name(box, eventually, line):
    for _ in range(2):
        job = submit(box, eventually, "--grace 3s", f"{LINES[line]} --name trainer {PROGRAM} ignores")
        box.run(f"shoal cancel {job}")
        assert "cancelled" in wait_for_end(box, job)
    assert box.events(0) == ["started", "sigterm"] * 2


def ready_workers(box):
    """Returns the workers' addresses."""
    return box.run("shoal workers chat -o name", check=False).split()


@contextlib.contextmanager
def supervised(box, eventually, options, line):
    """Keeps servers running. At the end, it stops them and waits until their containers are gone."""
    command = f"shoal supervise chat --gpus 1 --grace 2s {options} -- {LINES[line]} {PROGRAM} serves {{port}}"
    supervisor = box.run(f"{command} >supervisor.log 2>&1 & echo $!")
    try:
        yield
    finally:
        box.run(f"kill {supervisor}; shoal supervise chat --count 0")
    eventually(lambda: not containers(box), "the end of the containers", within=180)


@pytest.mark.parametrize("line", ["docker", "podman", "docker-in-a-script"])
def test_a_hung_server_is_replaced_on_its_own_gpu(box, eventually, line):
    with supervised(box, eventually, "--count 2 --health /health --health-time 10s", line):
        eventually(lambda: len(ready_workers(box)) == 2, "two workers")
        (box.folder / "gpu-1.hang").touch()
        eventually(lambda: len(box.events(1)) > 2, "the replacement", within=180)
        assert (box.events(0), box.events(1)) == (["started"], ["started", "hung", "started"])
        eventually(lambda: len(ready_workers(box)) == 2, "two workers again")
        assert len(containers(box)) == 2


@pytest.mark.parametrize("line", ["docker", "podman"])
def test_worker_drain_waits_until_the_container_has_answered_its_request(box, eventually, line):
    with supervised(box, eventually, "--count 1", line):
        (address,) = eventually(lambda: ready_workers(box), "the worker")
        client = f"from urllib.request import urlopen; urlopen('http://{address}/prompt').read()"
        box.run(f'python3 -c "{client}" >client.log 2>&1 &')
        eventually(lambda: "asked" in box.events(0), "the request")
    assert box.events(0) == ["started", "asked", "answered"]

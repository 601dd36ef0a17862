"""Stops a trainer under each real launcher, and with real libraries. It gets one SIGTERM, saves, and is gone."""

import contextlib
import importlib.util
import platform
import shlex
import shutil
from pathlib import Path

import machines
import psutil
import pytest

pytestmark = [
    pytest.mark.root,
    pytest.mark.big,
    pytest.mark.xdist_group("queue_launchers"),
    pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="needs torch"),
]

# Its save takes the given seconds, and needs the data loaders and both streams. The checkpoint lists the signals.
TRAINER = """
import os, pathlib, signal, sys, time, torch

def step():
    next(batches)
    print("a step", flush=True)
    print("a progress bar", file=sys.stderr, flush=True)
    time.sleep(0.1)

signals = []
for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
    signal.signal(number, lambda number, _: signals.append(signal.Signals(number).name))
batches = iter(torch.utils.data.DataLoader(range(10**6), num_workers=2, multiprocessing_context="fork"))
step(), step()  # one batch from each data loader
pathlib.Path(f"started-{os.getpid()}").touch()
while not signals:
    step()
saved_at = time.monotonic() + float(sys.argv[1])
while time.monotonic() < saved_at:
    step()
pathlib.Path(f"checkpoint-{os.getpid()}").write_text(" ".join(signals))
"""
# Each program's command and ranks. A save outlasts the time after which the launcher would kill the trainer:
# 30 s for torchrun, 5 s for accelerate and 3 s for micromamba.
LAUNCHERS = {
    "torchrun": ("torchrun --standalone --nproc-per-node 2 train.py 33", 2),
    "timeout": ("timeout 1h python train.py 3", 1),
    "mpirun": ("mpirun --oversubscribe -n 2 python train.py 3", 2),
    "accelerate": ("accelerate launch train.py 7", 1),
    "accelerate-launch": ("accelerate-launch train.py 7", 1),
    "micromamba": ("micromamba run -p ~/env python train.py 5", 1),
    "tee": ("sh -c 'python train.py 3 2>&1 | tee train.log'", 1),
    "conda": ("conda run -p ~/env python train.py 3", 1),
    "uv": ("uv run --offline python train.py 3", 1),
    "pixi": ("pixi run publish", 1),
}
PIXI_TOML = f"""
[workspace]
channels = []
platforms = ["linux-{platform.machine().removeprefix("x86_")}"]
[tasks]
train = "python train.py 3 && rm checkpoint-*"
publish = {{ cmd = "echo model > published", depends-on = ["train"] }}
"""
# After SIGTERM, this trainer uses its library for some more steps, and then saves.
LIBRARY_TRAINER = """
import pathlib, signal, time
{}
step(), step()
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append("SIGTERM"))
pathlib.Path("started-0").touch()
while not signals:
    step()
for _ in range(10):
    time.sleep(0.2)
    step()
pathlib.Path("checkpoint-0").write_text(" ".join(signals))
"""
# Each name begins with the library's package.
LIBRARIES = {
    "wandb": """
import os
os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false")
import wandb
run = wandb.init()
def step(): run.log({"loss": 1}), time.sleep(0.1)
""",
    "joblib": """
import joblib
results = joblib.Parallel(2, return_as="generator")(joblib.delayed(time.sleep)(0.3) for _ in range(10**6))
def step(): next(results)
""",
    # The data loader that has started the manager of the shared memory exits with the first epoch.
    "torch-file_system": """
import torch
torch.multiprocessing.set_sharing_strategy("file_system")
def epoch(size): return iter(torch.utils.data.DataLoader(range(size), num_workers=1, multiprocessing_context="fork"))
list(epoch(2))
batches = epoch(10**6)
def step(): next(batches), time.sleep(0.1)
""",
    # `torch.compile` would start this pool only for a GPU.
    "torch-compile": """
from torch._inductor.compile_worker.subproc_pool import SubprocPool
pool = SubprocPool(1)
def step(): pool.submit(time.sleep, 0.1).result(120)
""",
}


def submit(site, program, flags=""):
    """Submits the trainer under a launcher. The environments of conda and pixi are empty, so nothing is downloaded."""
    (site.home() / "train.py").write_text(TRAINER)
    (site.home() / "pixi.toml").write_text(PIXI_TOML)
    site.alpha.run("mkdir -p env/conda-meta; touch env/conda-meta/history")
    folder = shlex.quote(str(Path(shutil.which(program)).parent))
    words = f"--on beta --gpus 1 --grace 5m {flags} -- {LAUNCHERS[program][0]}"
    return site.alpha.run(f"PATH=$PATH:{folder} shoal submit {words}").stdout.strip()


def processes_of_job(site):
    found = []
    for process in site.beta.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            if "SHOAL_CLAIM" in process.environ():
                found.append(process)
    return found


def outcome(site, job):
    """Waits for the job, and returns its state, its checkpoints and the processes that it has left."""
    (task,) = site.alpha.wait(job)
    left = processes_of_job(site)
    return task["state"], [path.read_text() for path in site.home().glob("checkpoint-*")], left


def log_of(site, job):
    return site.alpha.run(f"shoal logs {job} --tail 40").stdout


@pytest.mark.parametrize("program", [pytest.param(name, marks=pytest.mark.needs(name)) for name in LAUNCHERS])
def test_cancelled_training_job_saves_a_checkpoint(site, program):
    job, ranks = submit(site, program), LAUNCHERS[program][1]
    site.wait_until(lambda: len(list(site.home().glob("started-*"))) == ranks, "the first steps", machines.PATIENCE)
    assert len(processes_of_job(site)) > 3 * ranks
    site.alpha.run(f"shoal cancel {job}")
    assert outcome(site, job) == ("cancelled", ["SIGTERM"] * ranks, []), log_of(site, job)
    assert not (site.home() / "published").exists()


@pytest.mark.parametrize("library", LIBRARIES)
def test_cancelled_training_job_keeps_its_library_subprocesses_until_it_has_saved(site, library):
    if importlib.util.find_spec(package := library.partition("-")[0]) is None:
        pytest.skip(f"needs {package}")
    (site.home() / "train.py").write_text(LIBRARY_TRAINER.format(LIBRARIES[library]))
    job = site.alpha.submit("--on beta --gpus 1 --grace 5m -- python train.py")
    site.wait_until((site.home() / "started-0").exists, "the first steps", machines.PATIENCE)
    site.alpha.run(f"shoal cancel {job}")
    assert outcome(site, job) == ("cancelled", ["SIGTERM"], []), log_of(site, job)


@pytest.mark.needs("micromamba")
def test_training_job_saves_a_checkpoint_at_its_time_limit(site):
    job = submit(site, "micromamba", "--time 45s")  # enough to import torch on a loaded machine
    assert outcome(site, job) == ("timeout", ["SIGTERM"], []), log_of(site, job)

"""Real PyTorch on two machines, with gloo, set up by `--distributed` alone."""

import importlib.util

import pages
import pytest

pytestmark = [
    pytest.mark.root,
    pytest.mark.big,
    pytest.mark.xdist_group("queue_torch"),
    pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="needs torch"),
]

# Adds the numbers of all ranks. With a third argument, it first waits until that many processes have their groups.
PROGRAM = """
import glob, os, sys, time, torch, torch.distributed as dist
name, number, *company = sys.argv[1:]
dist.init_process_group("gloo")
open(f"joined.{name}.{dist.get_rank()}", "x").close()
while company and len(glob.glob("joined.*")) < int(company[0]):
    time.sleep(0.05)
total = torch.tensor(int(number) + dist.get_rank())
dist.all_reduce(total)
os.write(1, f"result {dist.get_rank()} {dist.get_world_size()} {total.item()} {os.environ['SHOAL_NODE']}\\n".encode())
dist.destroy_process_group()
"""
TWO_NODES = "--copies 2 --strategy strict_spread --avoid alpha --distributed"
LAUNCHERS = {"env": "python", "torchrun": "torchrun"}


@pytest.fixture(autouse=True)
def program(site):
    (site.home() / "train.py").write_text(PROGRAM)


def check(output, size, number):
    results = sorted(line.partition("result ")[2].split() for line in output.splitlines() if "result " in line)
    total = size * number + sum(range(size))
    assert [result[:3] for result in results] == [[str(rank), str(size), str(total)] for rank in range(size)], output
    assert {result[3] for result in results} == {"beta", "gamma"}


@pytest.mark.parametrize("launcher", ["python", "torchrun"])
def test_exec_runs_distributed_pytorch_on_two_nodes(site, launcher):
    check(site.alpha.run(f"shoal exec --gpus 1 {TWO_NODES} -- {launcher} train.py a 10").stdout, 2, 10)


def test_documented_torchrun_command_starts_two_ranks_on_each_of_two_nodes(site):
    (example,) = pages.left_to(__file__, "docs/guides/jobs.md")
    (command,) = example.commands
    check(site.alpha.run(f"{command.replace(' -- ', ' --avoid alpha -- ')} a 10").stdout, 4, 10)


@pytest.mark.parametrize("launchers", [("python", "python"), ("torchrun", "torchrun")], ids=["env", "torchrun"])
def test_two_distributed_pytorch_jobs_submitted_together_both_finish(site, launchers):
    words = (f"--gpus 1 {TWO_NODES} -- {each} train.py job{at} {10 * at} 4" for at, each in enumerate(launchers))
    for at, job in enumerate([*map(site.alpha.submit, words)]):
        (task,) = site.alpha.wait(job)
        check(site.alpha.run(f"shoal logs {job}").stdout, 2, 10 * at)
        assert task["state"] == "done"

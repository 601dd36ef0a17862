"""Runs a workload through the real line, in the simulator, and through an ideal central scheduler. Compares the waits.

    orders.py [--days 10] [--seeds 1,2,3]                 an invented lab
    orders.py --trace TASKS.csv [--nodes 4] [--days 10]   the last days of Alibaba's cluster-trace-gpu-v2023

The lab has 8 nodes of 4 GPUs, at 80 % load. Two users submit sweeps of 20 to 200 jobs for one GPU, from any of three
nodes. Eight light users submit single jobs for 1, 2 or 4 GPUs. Run times are log-normal, with a median of 874 s.

The trace has no users, so its four classes of service stand for them. Its tasks keep their times of arrival and their
run times, and take whole GPUs on so few nodes of 8 that they must wait.

The ideal scheduler knows everything at once. It serves the user who holds the fewest GPUs, and then the oldest job.
The first job that does not fit keeps the node on which it can start soonest, and all others may backfill. Both get the
true run times as limits. The line's periodic work is slowed down 100 times, to save time; that can only harm it.
"""

import argparse
import csv
import heapq
import math
import random
import statistics
import sys
from collections import Counter
from pathlib import Path

import attrs

sys.path.insert(0, str(Path(__file__).parents[2] / "sim" / "checks"))
from sim_line import Job, Lab

DAY = 86400
LOAD = 0.8
SLOW = 100


def lab_jobs(seed, days, gpus):
    chance, jobs = random.Random(seed), []

    def length():
        return max(1.0, min(2 * DAY, chance.lognormvariate(math.log(874), 2.2)))

    def sweep(at):
        user, base, home = f"sweeper{chance.randrange(2)}", min(length(), DAY / 4), chance.randrange(3)
        lengths = [base * chance.uniform(0.5, 1.5) for _ in range(chance.randint(20, 200))]
        return [Job(user, seconds, home=home, submitted=at + number / 1000) for number, seconds in enumerate(lengths)]

    def single(at):
        user, size = chance.randrange(8), chance.choices((1, 2, 4), (80, 12, 8))[0]
        return [Job(f"light{user}", length(), gpus=size, home=user, submitted=at)]

    for part, make in ((0.6, sweep), (0.4, single)):
        work = 0
        while work < part * LOAD * gpus * days * DAY:
            jobs += (batch := make(chance.uniform(0, days * DAY)))
            work += sum(job.gpus * job.seconds for job in batch)
    return jobs


def trace_jobs(path, days):
    with Path(path).open(newline="", encoding="utf-8-sig") as file:
        rows = [row for row in csv.DictReader(file) if row["scheduled_time"] and int(row["num_gpu"])]
    begin = max(int(row["creation_time"]) for row in rows) - days * DAY
    return [
        Job(
            row["qos"],
            max(1, int(row["deletion_time"]) - int(row["scheduled_time"])),
            int(row["num_gpu"]),
            submitted=at,
        )
        for row in rows
        if (at := int(row["creation_time"]) - begin) >= 0
    ]


def by_the_line(jobs, nodes, seed):
    lab = Lab(nodes, seed, slow=SLOW)
    for job in jobs:
        lab.after(job.submitted, lab.submit, attrs.evolve(job, is_limited=True))
    lab.run()
    return lab.jobs


class Ideal:
    """A central fair-share scheduler with EASY backfill and best fit."""

    def __init__(self, nodes):
        self.free, self.running, self.held, self.waiting = list(nodes), [], Counter(), []

    def run(self, jobs):
        jobs = sorted(map(attrs.evolve, jobs), key=lambda job: job.submitted)
        coming = jobs[::-1]
        while coming or self.running:
            if self.running and (not coming or self.running[0][0] <= coming[-1].submitted):
                now, node, user, gpus = heapq.heappop(self.running)
                self.free[node] += gpus
                self.held[user] -= gpus
            else:
                self.waiting.append(coming.pop())
                now = self.waiting[-1].submitted
            while any(self.free) and self._start_one(now):
                pass
        return jobs

    def _start_one(self, now):
        kept, until = None, math.inf
        for job in sorted(self.waiting, key=lambda job: self.held[job.user]):
            fitting = [
                node
                for node, free in enumerate(self.free)
                if free >= job.gpus and (node != kept or now + job.seconds <= until)
            ]
            if fitting:
                node, job.started = min(fitting, key=self.free.__getitem__), now
                self.waiting.remove(job)
                self.free[node] -= job.gpus
                self.held[job.user] += job.gpus
                heapq.heappush(self.running, (now + job.seconds, node, job.user, job.gpus))
                return True
            if kept is None:
                kept, until = self._soonest(job.gpus)
        return False

    def _soonest(self, gpus):
        free = list(self.free)
        for end, node, _, count in sorted(self.running):
            free[node] += count
            if free[node] >= gpus:
                return node, end
        raise ValueError(f"no node has {gpus} GPUs")


def use(jobs, gpus, seconds):
    """Returns the percent of the GPU time that is used while jobs arrive."""
    used = sum(job.gpus * max(0, min(seconds, job.started + job.seconds) - job.started) for job in jobs)
    return 100 * used / (gpus * seconds)


LAB_ROWS = {
    "light users, 1 GPU": lambda job: job.user.startswith("light") and job.gpus == 1,
    "light users, 4 GPUs": lambda job: job.gpus == 4,
    "tasks of sweeps": lambda job: job.user.startswith("sweeper"),
}
TRACE_ROWS = {"1 GPU": lambda job: job.gpus == 1, "several GPUs": lambda job: job.gpus > 1}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--days", type=float, default=10)
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--trace")
    parser.add_argument("--nodes", type=int, default=4, help="for the trace")
    given = parser.parse_args()
    nodes, seeds = ([8] * given.nodes, [0]) if given.trace else ([4] * 8, list(map(int, given.seeds.split(","))))
    line, ideal = [], []
    for seed in seeds:
        jobs = trace_jobs(given.trace, given.days) if given.trace else lab_jobs(seed, given.days, sum(nodes))
        line += by_the_line(jobs, nodes, seed)
        ideal += Ideal(nodes).run(jobs)
    print(f"{'mean wait, minutes':<22}{'jobs':>7}{'line':>9}{'ideal':>9}{'ratio':>7}")
    for name, is_meant in (TRACE_ROWS if given.trace else LAB_ROWS).items():
        ours, best = (statistics.mean(job.waited / 60 for job in jobs if is_meant(job)) for jobs in (line, ideal))
        print(f"{name:<22}{sum(map(is_meant, line)):>7}{ours:>9.1f}{best:>9.1f}{ours / (best or math.nan):>7.2f}")
    ours, best = (use(jobs, sum(nodes) * len(seeds), given.days * DAY) for jobs in (line, ideal))
    print(f"{'GPU use, %':<29}{ours:>9.1f}{best:>9.1f}")


if __name__ == "__main__":
    main()

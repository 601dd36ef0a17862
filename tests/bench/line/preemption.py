"""Compares `claims.guaranteed_gpus` in the real wait queues with an ideal central scheduler that has the same rules.

    preemption.py [--days 10] [--seeds 1,2,3] [--guarantee 4] [--only shoal|ideal]

The lab is that of orders.py: eight nodes with four GPUs each, two users with sweeps, and eight light users. No job has
a time limit or a checkpoint. An evicted job exits after 30 s, and later starts from the beginning. A wait lasts from
the submission to the start of the last attempt, so it includes lost work. An eviction is *vain* if no other user starts
on its node within 10 s of the exit.
"""

import argparse
import heapq
import itertools
from bisect import bisect
from collections import Counter, deque
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

import attrs
from orders import LAB_ROWS, SLOW, lab_jobs
from sim_preemption import EXIT_SECONDS, Eviction, PreemptingLab, Task

NODES = [4] * 8
VAIN_AFTER_SECONDS = EXIT_SECONDS + 10


class Run(NamedTuple):
    """The tasks and evictions of one simulation, and its starts as (time, node, user)."""

    tasks: list
    evictions: list
    starts: list

    def count_vain_evictions(self):
        times = [at for at, _, _ in self.starts]

        def is_vain(eviction):
            later = self.starts[bisect(times, eviction.at) : bisect(times, eviction.at + VAIN_AFTER_SECONDS)]
            return not any(node == eviction.node and user != eviction.victim.user for _, node, user in later)

        return sum(map(is_vain, self.evictions))


def run_shoal(jobs, seed, guarantee):
    lab = PreemptingLab(NODES, seed, guaranteed_gpus=guarantee, slow=SLOW)
    for job in jobs:
        lab.after(job.submitted, lab.add_task, job)
    lab.run()
    return Run(lab.tasks, lab.evictions, lab.starts)


class IdealScheduler:
    """Knows the whole cluster at once, and acts at once, but does not know when a job will end."""

    def __init__(self, guarantee):
        self.guarantee, self.free, self.now = guarantee, list(NODES), 0.0
        self.result = Run([], [], [])
        self.waiting = {}
        """For each user and size, the waiting attempts, oldest first."""
        self.node_of = {}
        """The node of each attempt that holds GPUs, oldest first."""
        self.stopping, self.held, self.task_of = set(), Counter(), {}
        self._events, self._numbers = [], itertools.count()

    def run(self, jobs):
        for job in jobs:
            self.result.tasks.append(task := Task(job))
            self._at(job.submitted, self._submit, task)
        while self._events:
            self.now, _, action, subject = heapq.heappop(self._events)
            action(subject)
            while self._start_next_or_evict():
                pass
        return self.result

    def _at(self, time, action, subject):
        heapq.heappush(self._events, (time, next(self._numbers), action, subject))

    def _submit(self, task):
        task.attempts.append(job := attrs.evolve(task.job, submitted=self.now))
        self.task_of[job] = task
        self.waiting.setdefault((job.user, job.gpus), deque()).append(job)

    def _start(self, job, node):
        self.waiting[job.user, job.gpus].popleft()
        job.started, self.node_of[job] = self.now, node
        self.free[node] -= job.gpus
        self.held[job.user] += job.gpus
        self.result.starts.append((self.now, node, job.user))
        self._at(self.now + job.seconds, self._finish, job)

    def _release(self, job):
        self.free[self.node_of.pop(job)] += job.gpus
        self.held[job.user] -= job.gpus

    def _finish(self, job):
        if job in self.node_of and job not in self.stopping:
            self._release(job)

    def _evict(self, job):
        self.stopping.add(job)
        self.result.evictions.append(Eviction(self.now, self.node_of[job], job, "guarantee", None))
        self._at(self.now + EXIT_SECONDS, self._requeue, job)

    def _requeue(self, job):
        self.stopping.remove(job)
        self._release(job)
        self._submit(self.task_of[job])

    def _start_next_or_evict(self):
        """Returns True if a job has started. Each job ahead of it by fair share reserves a node, and may evict."""
        unreserved, promised = list(self.free), set()
        firsts = [line[0] for line in self.waiting.values() if line]
        for job in sorted(firsts, key=lambda job: (self.held[job.user], job.submitted)):
            if fitting := [node for node, count in enumerate(unreserved) if count >= job.gpus]:
                self._start(job, min(fitting, key=unreserved.__getitem__))
                return True
            is_within_guarantee = self.held[job.user] + job.gpus <= self.guarantee
            choice = self._cheapest_victims(job, unreserved, promised) if is_within_guarantee else None
            node, victims = choice or (self._node_that_empties_first(job), ())
            unreserved[node] = max(0, unreserved[node] - job.gpus)
            promised.update(victims)
            for victim in victims:
                if victim not in self.stopping:
                    self._evict(victim)
        return False

    def _cheapest_victims(self, job, unreserved, promised):
        """Returns the node and the victims by which a job starts with the least GPU time lost, or None."""
        costs, older = dict.fromkeys(self.stopping, 0.0), Counter()
        for other in self.node_of:
            if other not in self.stopping:
                if older[other.user] >= self.guarantee and other.user != job.user:
                    costs[other] = other.gpus * (self.now + EXIT_SECONDS - other.started)
                older[other.user] += other.gpus
        choices = []
        for node, count in enumerate(unreserved):
            here = [other for other in self.node_of if self.node_of[other] == node]
            here = [other for other in here if other in costs and other not in promised]
            subsets = (subset for size in range(len(here)) for subset in itertools.combinations(here, size + 1))
            choices += [(node, subset) for subset in subsets if count + sum(one.gpus for one in subset) >= job.gpus]
        return min(choices, key=lambda choice: sum(map(costs.get, choice[1])), default=None)

    def _node_that_empties_first(self, job):
        """Guesses as a node does: the youngest job ends first."""
        free = list(self.free)
        for other, node in reversed(self.node_of.items()):
            free[node] += other.gpus
            if free[node] >= job.gpus:
                return node
        return 0


def simulate(name, seed, days, guarantee):
    """Runs one simulation, and returns totals that can be added to those of other seeds."""
    jobs = lab_jobs(seed, days, sum(NODES))
    run = IdealScheduler(guarantee).run(jobs) if name == "ideal" else run_shoal(jobs, seed, guarantee)
    totals = Counter(evictions=len(run.evictions), vain=run.count_vain_evictions())
    totals["lost"] = sum(eviction.lost_gpu_s for eviction in run.evictions)
    totals["work"] = sum(job.gpus * job.seconds for job in jobs)
    for row, is_meant in LAB_ROWS.items():
        waits = [task.waited for task in run.tasks if is_meant(task.job)]
        totals["waited", row], totals["tasks", row] = sum(waits), len(waits)
    report(f"{name}, seed {seed}", totals)
    return totals


def mean_wait_in_minutes(totals, row):
    return totals["waited", row] / totals["tasks", row] / 60


def report(name, totals):
    waits = "; ".join(f"{row}: {mean_wait_in_minutes(totals, row):.2f}" for row in LAB_ROWS)
    lost = totals["lost"] / (totals["lost"] + totals["work"])
    print(
        f"{name}: minutes of waiting: {waits}; {lost:.2%} lost; {totals['vain']} of {totals['evictions']} vain",
        flush=True,
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--days", type=float, default=10)
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--guarantee", type=int, default=4)
    parser.add_argument("--only", choices=("shoal", "ideal"))
    given = parser.parse_args()
    names, seeds = [given.only] if given.only else ["shoal", "ideal"], list(map(int, given.seeds.split(",")))
    with ProcessPoolExecutor(len(seeds)) as processes:
        runs = {
            name: [processes.submit(simulate, name, seed, given.days, given.guarantee) for seed in seeds]
            for name in names
        }
        totals = {name: sum((run.result() for run in runs[name]), Counter()) for name in names}
    for name in names:
        report(name, totals[name])
    if not given.only:
        ratios = (
            mean_wait_in_minutes(totals["shoal"], row) / mean_wait_in_minutes(totals["ideal"], row) for row in LAB_ROWS
        )
        print("waits of shoal / ideal:", ", ".join(f"{ratio:.2f}" for ratio in ratios))


if __name__ == "__main__":
    main()

"""The promises of preemption in a simulated cluster, on seeded histories with partitions, restarts and old nodes."""

import itertools
import math
import random
from collections import defaultdict

import pytest
from shoal.agent.node.claims.queue_messages import TICKET_TTL_SECONDS
from sim_line import Job
from sim_preemption import EXIT_SECONDS, SUSPICION_SECONDS, PreemptingLab

GUARANTEE = 2
USERS = ("ann", "bob", "cy", "dee")
SUBMITTING_SECONDS = 900
# How long a node may take to learn that a claim has ended or that a request has stopped waiting, without faults.
NEWS_SECONDS = 1.0


def add_random_tasks(lab, chance):
    """Gives two users sweeps, and all users single jobs, shares and groups. Some are preemptible."""
    new_homes = [number for number in range(len(lab.nodes)) if number not in lab.old_nodes]
    home_of = {user: chance.randrange(len(lab.nodes)) for user in USERS}

    def add(user, count, **shape):
        is_preemptible = chance.random() < 0.25
        home = chance.choice(new_homes) if is_preemptible else home_of[user]
        at = chance.uniform(0, SUBMITTING_SECONDS)
        for _ in range(count):
            job = Job(user, chance.uniform(60, 400), home=home, is_preemptible=is_preemptible, **shape)
            lab.after(at, lab.add_task, job)

    for user in USERS[:2] * 2:
        add(user, chance.randint(5, 9))
    for _ in range(16):
        add(chance.choice(USERS), 1, **chance.choice(({}, {}, {"gpus": 2}, {"gpus": 0.5}, {"copies": 2})))


def add_random_faults(lab, chance):
    """Schedules restarts and partitions, and returns the times at which the network changes."""
    for _ in range(6):
        lab.after(chance.uniform(0, 2 * SUBMITTING_SECONDS), chance.choice(lab.nodes).restart)
    changes = sorted(chance.uniform(0, 2 * SUBMITTING_SECONDS) for _ in range(6))
    for cut_at, healed_at in itertools.batched(changes, 2, strict=True):
        lab.after(cut_at, lab.partition, chance.sample(lab.nodes, 2))
        lab.after(healed_at, lab.partition, [])
    return changes


def assert_victim_keeps_the_guarantee(lab, eviction, news_s):
    """The user's older jobs hold the guarantee. One that has just finished by itself still counts."""
    victim = eviction.victim
    older = [
        job
        for job in lab.jobs
        if job.user == victim.user and not job.is_preemptible and job is not victim and job.claims
        if job.claims[0][1].granted_at <= victim.claims[0][1].granted_at + 0.001
        if lab.is_running(job) or lab.ended_at.get(job, -math.inf) >= lab.now - news_s
    ]
    assert sum(job.gpus * job.copies for job in older) >= GUARANTEE
    assert victim.copies == 1
    assert not eviction.node.is_old


def assert_request_waits(lab, eviction, news_s):
    kind = eviction.waiter.request.ticket
    waiting = [job for job in lab.jobs if job.kind == kind and (job.started is None or job.started >= lab.now - news_s)]
    assert waiting
    assert not waiting[0].is_preemptible


def assert_no_users_evict_each_other_in_a_loop(lab, network_changes):
    """Two users may swap roles once more only after a task of theirs has finished, or the network has changed."""
    turns = defaultdict(list)
    for eviction in lab.evictions:
        if eviction.rule == "guarantee":
            assert eviction.waiter.user != eviction.victim.user
            turns[frozenset((eviction.waiter.user, eviction.victim.user))].append(eviction)
    for pair, evictions in turns.items():
        progress = [at for task in lab.tasks if task.job.user in pair for at in task.finished] + network_changes
        swaps = [next(run).at for _, run in itertools.groupby(evictions, lambda eviction: eviction.victim.user)]
        for first, third in zip(swaps, swaps[2:], strict=False):
            assert any(first <= at <= third for at in progress), sorted(pair)


def run_history(seed, *, has_faults):
    chance = random.Random(seed)
    options = {"old_nodes": [chance.randrange(4)], "loss": 0.02} if has_faults else {}
    lab = PreemptingLab([2, 2, 2, 4], seed, guaranteed_gpus=GUARANTEE, slow=4, **options)
    add_random_tasks(lab, chance)
    network_changes = add_random_faults(lab, chance) if has_faults else []

    def check(eviction):
        assert_request_waits(lab, eviction, lab.slow * TICKET_TTL_SECONDS if has_faults else NEWS_SECONDS)
        if eviction.rule == "guarantee":
            assert_victim_keeps_the_guarantee(lab, eviction, NEWS_SECONDS + (SUSPICION_SECONDS if has_faults else 0))
        else:
            assert (eviction.rule, eviction.victim.is_preemptible) == ("preemptible", True)

    lab.on_eviction = check
    lab.run(SUBMITTING_SECONDS)
    lab.run(20 * SUBMITTING_SECONDS)
    assert [len(task.finished) for task in lab.tasks] == [1] * len(lab.tasks)
    assert_no_users_evict_each_other_in_a_loop(lab, network_changes)
    return lab


@pytest.mark.parametrize("has_faults", [False, True])
@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.big) for seed in range(3, 31))])
def test_promises_hold_in_a_random_history(seed, has_faults):
    assert run_history(seed, has_faults=has_faults).evictions


def start(lab, user, count, **terms):
    tasks = []
    for _ in range(count):
        tasks.append(lab.add_task(Job(user, 1e5, **terms)))
        lab.run(10)
    return tasks


def test_array_evicts_the_youngest_jobs_of_the_cluster_up_to_its_guarantee():
    lab = PreemptingLab([2] * 4, guaranteed_gpus=3)
    sweep = start(lab, "ann", 8)
    lab.run(60)
    submitted_at = lab.now
    for _ in range(6):
        lab.add_task(Job("bob", 1e5, home=1))
    lab.run(200)
    assert [lab.task_of[eviction.victim] for eviction in lab.evictions] == sweep[:-4:-1]
    assert lab.evictions[0].at < submitted_at + 3
    assert all(later.at > earlier.at + EXIT_SECONDS for earlier, later in itertools.pairwise(lab.evictions))


def test_preemptible_job_on_one_node_goes_before_a_younger_ordinary_one_on_another():
    lab = PreemptingLab([1] * 3, guaranteed_gpus=1)
    (meek,) = start(lab, "cy", 1, is_preemptible=True)
    start(lab, "ann", 2)
    start(lab, "bob", 1)
    lab.run(100)
    assert [lab.task_of[eviction.victim] for eviction in lab.evictions] == [meek]


def test_two_waiters_evict_at_the_same_time():
    lab = PreemptingLab([1] * 2)
    start(lab, "ann", 2, is_preemptible=True)
    for home, user in enumerate(("bob", "cy")):
        lab.add_task(Job(user, 1e5, home=home))
    lab.run(10)
    assert len(lab.evictions) == 2


def test_group_evicts_nobody_while_one_of_its_nodes_stays_full():
    lab = PreemptingLab([1] * 2)
    start(lab, "ann", 1, is_preemptible=True)
    lab.add_task(Job("ann", 200))
    lab.run(1)
    group = lab.add_task(Job("bob", 1e5, copies=2))
    lab.run(190)
    assert not lab.evictions
    lab.run(20 + EXIT_SECONDS)
    assert group.attempts[0].started is not None

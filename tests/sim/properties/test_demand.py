"""The promises about on-demand workers, on simulated clusters. `-m big` runs more seeds.

`sim_demand` asserts in each test that no GPU memory is granted twice, and that no eviction comes too early.
"""

import random
from collections import Counter

import pytest
from shoal.capabilities import NodeCapabilities
from sim_demand import DemandLab
from sim_line import FOR_EVER, Job


def lab_with(gpus, **sizes):
    lab = DemandLab(gpus)
    for name, gib in sizes.items():
        lab.model(name, gib)
    lab.run(2)
    return lab


def use(lab, *names, pause=5):
    """Asks the models in turn. Returns the last one's wait."""
    for name in names:
        model = lab.models[name]
        model.ask()
        assert lab.run(120, until=lambda model=model: not model.held), f"{name} is not served"
        lab.run(pause)
    return model.waits[-1]


def keep_busy(lab, name, seconds=2):
    """A program that sends each request when the last one is answered."""
    model = lab.models[name]
    if not (model.held or model.running):
        model.ask(seconds)
    lab.after(0.1, keep_busy, lab, name, seconds)


def test_model_uses_free_capacity_first_and_then_evicts_the_least_recently_used_worker():
    lab = lab_with([1, 1, 1], a=20, b=20, c=20, d=20, e=20)
    assert use(lab, "a", "b", "c") < 3 + 1.5
    assert lab.evicted == []
    assert use(lab, "c", "b", "a", "d") < 3 + 2 + 1.5
    use(lab, "b", "e")
    assert lab.evicted == ["c", "a"]


def test_one_large_worker_is_evicted_instead_of_two_small_workers():
    lab = lab_with([1], a=5, b=5, large=12, new=10)
    use(lab, "a", "b", "large", "new")
    assert lab.evicted == ["large"]


def test_model_that_needs_a_whole_gpu_evicts_workers_from_only_one_gpu():
    lab = lab_with([2], a=12, b=12, c=12, d=12, whole=24)
    use(lab, "a", "b", "c", "d", "a", "c", "b", "d", "whole")
    assert sorted(lab.evicted) == ["a", "b"]


def test_ten_models_requested_simultaneously_are_each_loaded_only_once():
    sizes = dict(zip("abcdefghij", (20, 11, 11, 11, 11, 14, 20, 5, 5, 5), strict=True))
    lab = lab_with([1, 1, 1], **sizes)
    for model in lab.models.values():
        model.ask()
    lab.run(60)
    assert {(model.loads, len(model.waits)) for model in lab.models.values()} == {(1, 1)}


@pytest.mark.parametrize(("load_s", "loads"), [(3, 8), (60, 3)])
def test_two_busy_models_alternate_on_one_gpu_with_bounded_waits(load_s, loads):
    lab = DemandLab([1])
    a, b = (lab.model(name, 20, load_s=load_s) for name in "ab")
    keep_busy(lab, "a")
    keep_busy(lab, "b")
    lab.run(280)
    assert a.loads + b.loads == loads
    assert max(a.waits + b.waits) < 2 * load_s + max(30, load_s) + 12


def test_waiting_model_evicts_a_newly_idle_worker_instead_of_awaiting_a_long_drain():
    lab = lab_with([1, 1], long=20, short=20, new=20)
    lab.models["long"].ask(600)
    lab.run(10)
    lab.models["short"].ask(50)
    lab.run(10)
    assert use(lab, "new") < 60
    assert lab.evicted == ["long", "short"]


def test_waiting_model_evicts_only_one_of_several_busy_workers():
    lab = lab_with([2, 1], a=20, b=20, c=20, new=20)
    for name in "abc":
        lab.models[name].ask(200)
    lab.run(40)
    lab.models["new"].ask()
    lab.run(150)
    assert len(lab.evicted) == 1


def test_freed_gpu_goes_to_regular_workers_then_on_demand_models_then_jobs():
    lab = lab_with([1], model=20)
    running, waiting = (lab.submit(Job("bob", 30)) for _ in range(2))
    lab.run(5)
    lab.models["model"].ask()
    lab.run(5)
    ordinary = lab.submit(Job("cy", 20, worker="web"))
    lab.run(100)
    assert ordinary.started == pytest.approx(running.started + 30, abs=1)
    assert lab.models["model"].waits == [pytest.approx(45 + 3, abs=2)]
    assert waiting.started is None


def test_regular_worker_evicts_an_on_demand_model_at_once_ahead_of_a_waiting_job():
    lab = lab_with([1], model=20)
    use(lab, "model")
    job = lab.submit(Job("bob", 30))
    lab.run(5)
    ordinary = lab.submit(Job("ann", FOR_EVER, worker="web"))
    lab.run(10)
    assert (ordinary.waited < 3, job.started) == (True, None)
    assert lab.stops == [("model", "was evicted for web of ann")]


def test_job_evicts_an_on_demand_model_only_after_five_idle_minutes():
    lab = lab_with([2], model=20)
    use(lab, "model")
    large = lab.submit(Job("bob", 30, gpus=2))
    lab.run(200)
    use(lab, "model")
    small = lab.submit(Job("cy", 30))
    assert lab.run(400, until=lambda: large.started)
    assert small.waited < 1
    assert 300 < large.started - lab.models["model"].used_at < 310


def test_nothing_is_evicted_while_a_running_job_would_still_block_the_waiting_model():
    lab = lab_with([1], small=10, large=20)
    lab.submit(Job("bob", 100, gpu_gib=10))
    use(lab, "small")
    lab.models["large"].ask()
    lab.run(80)
    assert lab.evicted == []
    assert lab.listings["large"].supervisors[0].labels["shoal.phase"] == "blocked"
    lab.run(30)
    assert (lab.evicted, lab.models["large"].held) == (["small"], [])


def test_model_that_waits_for_a_long_drain_is_reported_as_waking_not_blocked():
    lab = lab_with([1], old=20, new=20)
    lab.models["old"].ask(200)
    lab.run(10)
    lab.models["new"].ask()
    lab.run(1)
    assert not lab.run(195, until=lambda: lab.listings["new"].supervisors[0].labels["shoal.phase"] != "waking")


def test_node_stops_an_idle_worker_even_if_its_supervisor_is_gone():
    lab = DemandLab([1])
    model = lab.model("model", 20, idle_s=60)
    model.ask(100)
    lab.run(10)
    model.stop_supervisor()
    assert lab.run(200, until=lambda: lab.stops)
    assert lab.stops == [("model", "was stopped after 1m without a request")]
    assert 60 < lab.now - model.used_at < 64


def test_failing_model_backs_off_and_seldom_evicts_a_healthy_model():
    lab = lab_with([1], sound=20, broken=20)
    broken = lab.models["broken"]
    broken.is_broken = True
    for second in range(0, 300, 5):
        lab.after(second, broken.ask)
        lab.after(second, lab.models["sound"].ask)
    lab.run(300)
    assert broken.loads == 5  # pauses of 10, 20, 40, 80 and 160 s
    assert (broken.refused, lab.evicted.count("sound")) in {(60, 4), (60, 5)}
    broken.is_broken = False
    lab.run(60)
    assert use(lab, "broken") < 7


class Watchdog:
    """Fails if a waiter would have fitted for a minute on end, had the unused on-demand workers been gone."""

    def __init__(self, lab):
        self.lab, self.seconds = lab, Counter()
        self._look()

    def _look(self):
        self.seconds = Counter({job: self.seconds[job] + 5 for job in self.lab.waiting() if self._could_start(job)})
        assert max(self.seconds.values(), default=0) <= 60, f"{self.seconds.most_common(1)} starves at {self.lab.now}"
        self.lab.after(5, self._look)

    def _could_start(self, job):
        def is_unused(claim):
            model = self.lab.models.get(claim.worker)
            if model is None or claim.ready_at is None or model.held or model.running:
                return False
            return self.lab.now > max(model.used_at, claim.ready_at) + (5 if job.worker else 305)

        def is_allowed(node):  # after a failed load, a supervisor names a node or avoids some
            return job.task is None or job.task.requirement.satisfied_by(NodeCapabilities({"node.id": node.node_id}))

        # Those ahead may hold back what is free, and a restarted agent has forgotten the times of use.
        ahead = (other for other in self.lab.waiting() if other.submitted < job.submitted or not job.worker)
        if any(other is not job and (other.worker or not job.worker) for other in ahead):
            return False
        for node in filter(is_allowed, self.lab.nodes):
            if job.worker or self.lab.now > getattr(node, "restarted_at", 0) + 305:
                taken = Counter()
                for claim in node.ledger:
                    taken.update(dict.fromkeys(claim.gpus, 0 if is_unused(claim) else claim.gpu_memory_mb or 24576))
                gpus = range(len(node.measured.devices))
                if sum(taken[gpu] + 1024 * (job.gpu_gib or 24) <= 24576 for gpu in gpus) >= job.gpus:
                    return True
        return False


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.big) for seed in range(1, 30))])
def test_every_model_request_gets_a_response_under_random_load_and_faults(seed):
    """The idle times are endless, so that only evictions can make room."""
    chance = random.Random(seed)
    lab = DemandLab(chance.choice(([2, 1], [2, 1, 1], [2, 2])), seed, loss=0.03, delay=0.02)
    homes = range(len(lab.nodes))
    for number in range(10):
        about = {
            "load_s": chance.choice((1, 3, 40)),
            "user": chance.choice(("ann", "bob")),
            "home": chance.choice(homes),
        }
        lab.model(f"m{number}", chance.choice((5, 11, 14, 20)), **about)
    models, asked = list(lab.models.values()), Counter()

    def restart(node):
        node.restarted_at = lab.now
        node.restart()

    def crash(model):
        for instance in list(model.instances):
            model.crash(instance)

    def break_for_a_while(model):
        model.is_broken = True
        lab.after(40, setattr, model, "is_broken", False)

    for model in chance.choices(models, [1 / rank for rank in range(1, 11)], k=120):
        asked[model] += 1
        lab.after(chance.uniform(0, 600), model.ask, chance.choice((0.2, 1, 5, 5, 70)))
    for _ in range(6):
        shape = chance.choice(({"gpus": 1}, {"gpus": 2}, {"gpu_gib": 8}, {"gpus": 1, "worker": f"web{_}"}))
        lab.after(
            chance.uniform(0, 600), lab.submit, Job("cy", chance.uniform(5, 90), home=chance.choice(homes), **shape)
        )
    for _ in range(3):
        lab.after(chance.uniform(0, 600), restart, chance.choice(lab.nodes))
        for fault in (crash, break_for_a_while, lambda model: model.start_supervisor()):
            lab.after(chance.uniform(0, 600), fault, chance.choice(models))
    Watchdog(lab)
    lab.run(601)
    assert lab.run(1500, until=lambda: not lab.waiting() and not any(model.held for model in models))
    assert {model: len(model.waits) + model.refused for model in asked} == asked
    assert sum(model.refused for model in models) < 30
    assert lab.evicted

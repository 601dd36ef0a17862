"""Sweeps of two users under seeded faults. The judge is what the commands write themselves, and the agents' claims.

The seed fixes the jobs, the faults and the pauses between them, but not what a process is doing at that moment.
`SHOAL_TEST_SEEDS=100-120` chooses the seeds of the long tests.
"""

import collections
import contextlib
import functools
import itertools
import math
import os
import random
import shutil
import sys
import sysconfig
import threading
import time
from typing import NamedTuple

import psutil
import pytest
from shoal.agent.errors import ShoalError

pytestmark = pytest.mark.root

# Writes its start, a line for each 50 ms of its life, and its exit code. Each seventh task fails, and so does each on a
# broken node, at once. Every other task leaves the lines to a worker in a session of its own, as torchrun does.
RECORDER = """
name=$1 beats=$(($2 + ${SHOAL_TASK} % 5 * 2)) code=$((SHOAL_TASK % 7 == 3 ? 3 : 0))
[ -e "$HOME/../$SHOAL_NODE.broken" ] && beats=0 code=3
exec >>"$(mktemp "$HOME/records/XXXXXXXX")"
echo "$name ${SHOAL_TASK} $SHOAL_ATTEMPT ${SHOAL_RANK-0} $SHOAL_NODE $CUDA_VISIBLE_DEVICES $SHOAL_CLAIM $EPOCHREALTIME"
work='for ((; beats > 0; beats--)); do sleep 0.05; echo "$EPOCHREALTIME"; done'
if ((SHOAL_TASK % 2)); then beats=$beats setsid bash -c "$work" || exit; else eval "$work"; fi
echo "$EPOCHREALTIME $code"
exit $code
"""
KILLS = ("queue", "runner", "keeper", "agent", "ssh", "sshd")
FAULTS = (
    *KILLS, "reboot", "cut", "orphans", "home", "directory", "broken node", "bad job", "clock back", "clock forward",
    "store error",
)  # fmt: skip
SLOW_FAULTS = (
    "lone queue", "wiped state", "forget", "offline restart", "no sockets", "poor starter", "venv gone", "refused key",
)  # fmt: skip
# The faults that hit the machine of a queue.
OF_SUBMITTERS = (
    "lone queue", "offline restart", "clock back", "store error", "no sockets", "poor starter", "venv gone",
    "refused key",
)  # fmt: skip
# The faults that may cost a running command its life, or its result.
DEADLY = ("keeper", "reboot", "orphans", "wiped state", "forget")
# Seconds by which a fault may miss the recorded life of a command, and still have hit its keeper.
SLACK = 5.0
# Seconds for which a refused key keeps a queue from fetching results: 2 of refusal, and 5 until it logs in again.
LOCKED_OUT = 7.0
ANY_TIME = (-math.inf, math.inf)
FIRST, LAST = map(int, os.environ.get("SHOAL_TEST_SEEDS", "1-3").split("-"))


class Sweep(NamedTuple):
    name: str
    user: str
    machine: object
    id: str
    tasks: int
    copies: int
    retries: int


class Run(NamedTuple):
    """One start of a command. `code` is None if it was killed."""

    name: str
    task: int
    attempt: int
    rank: int
    node: str
    gpus: list
    claim: str
    began: float
    ended: float
    code: int | None


class Fault(NamedTuple):
    kind: str
    node: str
    at: float


def read_runs(site):
    for path in site.directory.glob("home/*/records/*"):
        if lines := [line.split() for line in path.read_text().splitlines()]:
            name, task, attempt, rank, node, gpus, claim, began = lines[0]
            ended, *code = lines[-1] if len(lines) > 1 else [began]
            numbers, times = map(int, (task, attempt, rank)), map(float, (began, ended))
            yield Run(name, *numbers, node, gpus.split(","), claim, *times, int(code[0]) if code else None)


@contextlib.contextmanager
def polled_claims(site):
    """Yields a growing list of a node, the times before and after a question, and the ids of its claims."""
    polls, stop = [], threading.Event()

    def poll():
        while not stop.wait(0.2):
            for machine in site.machines:
                with contextlib.suppress(ShoalError):
                    before, claims = time.time(), machine.call("claims")["claims"]
                    polls.append((machine.name, before, time.time(), {claim["claim_id"] for claim in claims}))

    thread = threading.Thread(target=poll)
    thread.start()
    try:
        yield polls
    finally:
        stop.set()
        thread.join()


class Storm:
    """Ann submits on alpha, and bob on beta. Each fault is over before the next, but shoal may not have recovered."""

    def __init__(self, site, seed, *, longest_pause=1.0, cut_seconds=(2,), tasks=24):
        self._site, self._random, self._tasks = site, random.Random(seed), tasks
        self._longest_pause, self._cut_seconds = longest_pause, cut_seconds
        self._submitters = {"ann": site.alpha, "bob": site.beta}
        self.sweeps, self.bad_jobs, self.faults = [], [], []
        (site.directory / "project").mkdir()
        (site.directory / "recorder").write_text(RECORDER)
        for user, machine in self._submitters.items():
            machine.run("mkdir records", user)

    def submit(self, user):
        choice, machine, name = self._random.choice, self._submitters[user], f"sweep{len(self.sweeps)}"
        gpus, copies, beats = choice([(1, 1, 1), (1, 1, 1), (1, 1, 20), (2, 1, 1), (1, 2, 4)])
        retries, tasks = choice([0, 0, 1]), max(4, self._tasks // (gpus * copies * (4 if beats > 10 else 1)))
        options = f"--gpus {gpus} --retries {retries} --array 0-{tasks - 1}" + f" --copies {copies}" * (copies > 1)
        self._site.wait_until(lambda: machine.known_nodes() > 1, "two nodes that fit")
        command = f"bash {self._site.directory}/recorder {name} {beats}"
        job = machine.run(
            f"cd {self._site.directory}/project; shoal submit {options} -- {command}", user
        ).stdout.strip()
        self.sweeps.append(Sweep(name, user, machine, job, tasks, copies, retries))

    def blow(self, kinds):
        for kind in self._random.sample(kinds, len(kinds)):
            pause, machines = self._random.uniform(0, self._longest_pause), self._random.sample(self._site.machines, 3)
            self._keep_busy(random.Random(self._random.random()))
            time.sleep(pause)
            self._strike(kind, machines, random.Random(self._random.random()))

    def _keep_busy(self, chance):
        """A job command also brings a queue back."""
        user, machine = chance.choice(list(self._submitters.items()))
        self._site.wait_until(lambda: machine.call("status"), f"the agent of {machine.name}")
        if sum(task["state"] == "waiting" for task in machine.tasks(user=user)) < self._tasks // 4:
            self.submit(user)

    def _strike(self, kind, machines, chance):
        if kind in KILLS:
            self._kill(kind, machines, chance)
            return
        machine = machines[0]
        if kind in ("wiped state", "forget"):  # a submitter's queue would need a takeover
            machine = self._site.gamma
        elif kind in OF_SUBMITTERS:
            machine = chance.choice(list(self._submitters.values()))
        self._note(kind, machine)
        getattr(self, f"_{kind.replace(' ', '_')}")(machine, chance)

    def _reboot(self, machine, chance):
        machine.switch_off()
        time.sleep(chance.uniform(0, 2))
        machine.boot()

    @contextlib.contextmanager
    def _cut_off(self, machine):
        self._site.network.cut([machine.name], [other.name for other in self._site.machines if other is not machine])
        yield
        self._site.network.heal()

    def _cut(self, machine, chance):
        with self._cut_off(machine):
            time.sleep(chance.choice(self._cut_seconds))

    def _offline_restart(self, machine, chance):
        """The submitter's agent then knows no other node."""
        with self._cut_off(machine):
            machine.kill("ssh")
            machine.kill_agent()
            machine.start_agent()
            time.sleep(chance.choice(self._cut_seconds))

    def _forget(self, machine, _chance):
        site = self._site
        site.await_cluster()
        self._note("forget", machine)
        with self._cut_off(machine):
            # By id: after a wiped state, the name would at once mean the node's earlier life.
            forget = f"shoal forget {machine.call('hello')['node_id']}"
            site.wait_until(lambda: not site.alpha.run(forget, "root", check=False).returncode, "its death", 100)
            site.wait_until(lambda: all(task["state"] != "unknown" for task in site.alpha.tasks()), "lost tasks", 100)

    def _wiped_state(self, machine, _chance):
        """Without its runners, only the node's new id can tell what became of the tasks."""
        machine.kill_agent()
        machine.kill("runner")
        machine.wipe_state()
        machine.start_agent()
        self._site.wait_until(lambda: machine.call("status"), f"the agent of {machine.name}")
        self._note("wiped state", machine)

    def _orphans(self, machine, _chance):
        """No parent is left to end the workers, and no queue to ask for that."""
        for submitter in self._submitters.values():
            submitter.kill("queue")
        machine.kill("runner")
        machine.kill("keeper")
        self._note("orphans", machine)

    def _lone_queue(self, machine, _chance):
        """A queue with work comes back without a job command."""
        user = self._user_of(machine)
        job = machine.submit("-- sleep 300", user)
        killed = machine.kill("queue")
        self._site.wait_until(lambda: set(machine.processes("queue")) - set(killed), "the queue's return", 100)
        machine.run(f"shoal cancel {job}", user)

    def _user_of(self, machine):
        return next(user for user, each in self._submitters.items() if each is machine)

    def _clock_back(self, machine, _chance):
        """The queue pauses then, because its agent was away when it asked for the next task. The clock stays wrong."""
        user = self._user_of(machine)
        mark = self._site.home(user) / "mark"
        self._site.await_cluster()
        script = "[ {} = 1 ] || { touch mark; while [ -e mark ]; do sleep 0.05; done; }"
        job = machine.submit(f"--on gamma --array 0-1 --max-running 1 -- sh -c '{script}'", user)
        self._site.wait_until(mark.exists, "the first task", 100)
        machine.kill_agent()
        mark.unlink()
        time.sleep(1)
        machine.switches.clock_step -= 3600
        machine.start_agent()
        self._site.await_cluster()
        assert [task["state"] for task in machine.wait(job, user)] == ["done", "done"]

    def _clock_forward(self, machine, _chance):
        """More than the day of silence after which a task is given up, and than any lease."""
        machine.switches.clock_step += 2 * 86400

    def _store_error(self, machine, chance):
        """The store gives EIO to a queue that writes, and then to a new one that checks it."""
        switches, user = machine.switches, self._user_of(machine)
        self.submit(user)
        earlier, switches.store_fails = switches.store_errors, True
        # If a `submit` were the first write to fail, it would rightly wait for the store: it may have been stored.
        self._site.wait_until(lambda: switches.store_errors > earlier, "a write of the queue", 100)
        for is_new in (False, True):
            if is_new:
                machine.kill("queue")
            before = switches.store_errors
            refused = machine.run("shoal submit -- true", user, check=False)
            assert (refused.returncode, switches.store_errors > before) == (75, True), refused
        time.sleep(chance.choice(self._cut_seconds) / 2)
        switches.store_fails = False

    def _end_queue(self, machine):
        self._site.wait_until(lambda: machine.call("status"), f"the agent of {machine.name}")
        machine.tasks(user=self._user_of(machine))  # a watcher that is about to start one would outlive SIGTERM

        def has_ended():
            for queue in (queues := machine.processes("queue")):
                with contextlib.suppress(psutil.NoSuchProcess):
                    queue.terminate()
            return not queues

        self._site.wait_until(has_ended, "the queue's end", 100)

    def _run_here(self, machine, script):
        """Returns the output of a job that descends from the queue."""
        user = self._user_of(machine)
        job = machine.submit(f"--on {machine.name} -- sh -c '{script}'", user)
        machine.wait(job, user)
        return machine.run(f"shoal logs {job}", user).stdout

    def _no_sockets(self, machine, _chance):
        machine.switches.no_sockets = True
        self._end_queue(machine)
        machine.tasks(user=(user := self._user_of(machine)))
        socket = self._site.state(machine, user) / "queue.sock"
        self._site.wait_until(socket.is_symlink, "a link in place of the socket")
        self.submit(user)
        machine.switches.no_sockets = False
        shutil.rmtree(socket.readlink().parent)  # as a cleaner of /tmp does

    def _poor_starter(self, machine, _chance):
        user = self._user_of(machine)
        script = "ulimit -Hn; nice; grep Cpus_allowed_list /proc/self/status; echo ${PYTHONOPTIMIZE-}"
        self._end_queue(machine)
        machine.run(f"ulimit -n 200; PYTHONOPTIMIZE=2 nice taskset -c {min(os.sched_getaffinity(0))} shoal jobs", user)
        assert self._run_here(machine, script) == machine.run(script, user).stdout

    def _venv_gone(self, machine, _chance):
        user = self._user_of(machine)
        self._end_queue(machine)
        shared = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"
        machine.run(f"{sys.executable} -m venv --without-pip venv", user)
        (packages,) = self._site.home(user).glob("venv/lib/*/site-packages")
        (packages / "shared.pth").write_text(shared)
        machine.run("venv/bin/python -m shoal.agent.cli jobs -o json; rm -r venv", user)
        machine.kill("runner")
        assert self._run_here(machine, "echo ran") == "ran\n"

    def _refused_key(self, machine, _chance):
        keys = self._site.home(self._user_of(machine)) / ".ssh/authorized_keys"
        keys.rename(away := keys.with_name("away"))
        machine.kill("ssh")
        time.sleep(2)
        away.rename(keys)

    def _home(self, machine, chance):
        """The users' state is not mounted on one machine, and no write to an open file succeeds there."""
        places = " ".join(str(self._site.home(user) / ".local") for user in self._submitters)
        machine.run(f"for each in {places}; do mount -t tmpfs -o mode=755 none $each; done", "root")
        machine.limit_files([*machine.processes("queue"), *machine.processes("keeper")], 0)
        time.sleep(chance.choice(self._cut_seconds) / 2)
        machine.limit_files(machine.processes(), "unlimited")
        machine.run(f"umount --lazy {places}", "root")

    def _directory(self, _machine, chance):
        """Only a job that has run is promised to outlast this."""

        def have_all_run():
            return {run.name for run in read_runs(self._site)} >= {sweep.name for sweep in self.sweeps}

        self._site.wait_until(have_all_run, "a task of each sweep", 100)
        project = self._site.directory / "project"
        project.rename(away := project.with_name("away"))
        time.sleep(chance.choice(self._cut_seconds) / 2)
        away.rename(project)

    def _broken_node(self, machine, _chance):
        (mark := self._site.directory / f"home/{machine.name}.broken").touch()
        time.sleep(1)
        mark.unlink()

    def _bad_job(self, _machine, chance):
        user, machine = chance.choice(list(self._submitters.items()))
        self._site.wait_until(lambda: machine.call("status"), f"the agent of {machine.name}")
        self.bad_jobs.append((machine, user, machine.submit(f"--log {'x' * 300} -- true", user)))

    def _kill(self, role, machines, chance):
        def choose(found):  # of sshd, only a user's end of a link
            found = [each for each in found if role != "sshd" or each.uids().real]
            return chance.sample(found, min(1, len(found)))

        if role == "agent":
            self._note(role, machines[0])
            machines[0].kill_agent()
            machines[0].start_agent()
            return
        for _ in range(3):
            for machine in machines:
                with contextlib.suppress(psutil.Error):
                    if machine.kill(role, choose):
                        self._note(role, machine)
                        return
            self.submit("ann")  # so that such a process exists

    def _note(self, kind, machine):
        self.faults.append(Fault(kind, machine.name, time.time()))

    @property
    def has_true_clocks(self):
        return not any(fault.kind.startswith("clock") for fault in self.faults)

    def has_lost_its_claim(self, run):
        """An agent without its state knows no claim. It must still not grant the GPU while the command lives."""
        wipes = (fault.at for fault in self.faults if fault.kind == "wiped state" and fault.node == run.node)
        return any(run.began - SLACK <= at <= run.ended + SLACK for at in wipes)

    def may_have_killed(self, nodes, began, ended):
        hits = (fault for fault in self.faults if fault.kind in DEADLY and fault.node in nodes)
        return any(began - SLACK <= fault.at <= self._exposed_until(fault, ended) + SLACK for fault in hits)

    def _exposed_until(self, fault, ended):
        """A forgotten node takes with it the results that no queue has fetched yet."""
        if fault.kind != "forget":
            return ended
        refusals = (each.at for each in self.faults if each.kind == "refused key" and each.at <= ended + SLACK)
        return max([ended, *(at + LOCKED_OUT for at in refusals)])


def check_task(storm, sweep, task, runs):
    """Compares what `shoal jobs` says of a task with its `runs`."""
    story = (task, runs, storm.faults)
    starts = collections.Counter((run.attempt, run.rank) for run in runs)
    assert max(starts.values(), default=1) == 1, ("an attempt started twice", story)
    assert max((run.attempt for run in runs), default=1) <= task["attempt"] <= 1 + sweep.retries, story
    for earlier, later in itertools.combinations(sorted(runs, key=lambda run: run.attempt), 2):
        assert earlier.attempt == later.attempt or earlier.ended < later.began, ("two attempts at a time", story)
    codes = [run.code for run in runs if run.attempt == task["attempt"]]
    if task["state"] == "done":
        assert codes == [0] * sweep.copies, story
    else:
        assert task["attempt"] == 1 + sweep.retries, story
        assert (task["state"], task["exit_code"]) == ("lost", None) or (task["exit_code"] == 3 and 3 in codes), story
        assert task["reason"], story
    for attempt in range(1, task["attempt"] + 1):
        own, is_last = [run for run in runs if run.attempt == attempt], attempt == task["attempt"]
        was_lost = task["state"] == "lost" if is_last else all(run.code != 3 for run in own)
        # A fault can also come between the note of a start and the command's first line, or between two copies' starts.
        if was_lost and len(own) == sweep.copies:
            life = min(run.began for run in own), max(run.ended for run in own)
            assert storm.may_have_killed({run.node for run in own}, *life), ("lost without a cause", story)
        elif was_lost and sweep.copies == 1 and is_last:
            life = (task["started_at"] or -math.inf, task["ended_at"]) if storm.has_true_clocks else ANY_TIME
            assert storm.may_have_killed([task["node"]], *life), story


def check_claims(storm, runs, polls):
    by_gpu = collections.defaultdict(list)
    for run in sorted(runs, key=lambda run: run.began):
        for gpu in run.gpus:
            by_gpu[run.node, gpu].append(run)
    for users in by_gpu.values():
        for earlier, later in itertools.pairwise(users):
            assert earlier.ended < later.began, "a GPU was used twice"
    seen = [
        (run, run.claim in held)
        for node, before, after, held in polls
        for run in runs
        if run.node == node and run.began < before and after < run.ended and not storm.has_lost_its_claim(run)
    ]
    assert seen
    assert [run for run, is_held in seen if not is_held] == [], "a command ran without its claim"


def leftovers(site):
    """Returns the files of attempts, with the times at which they were written."""
    found = {}
    for path in site.directory.glob("home/*/.local/state/**/*.copy"):
        with contextlib.suppress(FileNotFoundError):
            found[str(path)] = path.stat().st_mtime
    return found


def has_failed(machine, user, job):
    return machine.run(f"shoal wait --job {job} --timeout 10", user, check=False).returncode == 1


def weather(site, storm, kinds):
    with polled_claims(site) as polls:
        for user in ("ann", "bob"):
            storm.submit(user)
        storm.blow(kinds)
        site.await_cluster()
        for sweep in storm.sweeps[:2]:  # both queues work while the first is awaited
            sweep.machine.tasks(user=sweep.user)
        ends = [(sweep, sweep.machine.wait(sweep.id, sweep.user)) for sweep in storm.sweeps]
    runs = list(read_runs(site))
    for sweep, tasks in ends:
        assert [task["task"] for task in tasks] == list(range(sweep.tasks))
        for task in tasks:
            check_task(storm, sweep, task, [run for run in runs if (run.name, run.task) == (sweep.name, task["task"])])
    check_claims(storm, runs, polls)
    for machine, user, job in storm.bad_jobs:
        # A wiped node's earlier id counts as a node that is down, and the job would wait to try its log there.
        machine.run("shoal forget gamma", "root", check=False)
        # A job that a fault has delayed, or a step of the clock has aged, tries for two more minutes.
        with contextlib.suppress(AssertionError):
            site.wait_until(functools.partial(has_failed, machine, user, job), "the failure of a bad job", 100 + 120)
        (task,) = machine.tasks(job, user)
        story = f"{task} after {storm.faults}\n{machine.run('shoal members', user).stdout}"
        assert (task["state"], "File name too long" in task["reason"]) == ("failed", True), story
    assert not list(site.directory.glob("home/*/.local/state/shoal/jobs/*/*damaged*"))
    assert len({fault.kind for fault in storm.faults}) > len(set(kinds)) / 2
    site.wait_until(lambda: not site.claims(), "the release of all claims", 100)
    for sweep in storm.sweeps[:2]:  # a queue that was killed has no link to the nodes that it has not needed since
        sweep.machine.wait(sweep.machine.submit("-- true", sweep.user), sweep.user)
    with contextlib.suppress(AssertionError):
        site.wait_until(lambda: not leftovers(site), "no file of an attempt", 100)
    assert not leftovers(site), f"{leftovers(site)} after {storm.faults}"
    states = collections.Counter(task["state"] for _, tasks in ends for task in tasks)
    print(f"{len(runs)} runs, {dict(states)}, faults {dict(collections.Counter(each.kind for each in storm.faults))}")


def test_job_arrays_keep_their_guarantees_under_a_few_faults(faulty_site):
    storm = Storm(faulty_site, 0, longest_pause=0.2, cut_seconds=(0,), tasks=8)
    weather(faulty_site, storm, ("queue", "runner", "keeper", "clock back"))


@pytest.mark.big
def test_job_arrays_survive_a_bad_job_after_a_state_directory_was_wiped(faulty_site):
    storm = Storm(faulty_site, 0, tasks=8)
    storm.blow(("wiped state",))
    faulty_site.await_cluster()
    weather(faulty_site, storm, ("bad job",))


@pytest.mark.big
@pytest.mark.parametrize("seed", range(FIRST, LAST + 1))
def test_job_arrays_keep_their_guarantees_under_every_kind_of_fault(faulty_site, seed):
    weather(faulty_site, Storm(faulty_site, seed, cut_seconds=(1, 5, 20)), FAULTS + KILLS + SLOW_FAULTS)


@pytest.mark.big
@pytest.mark.parametrize("seed", range(FIRST, LAST + 1))
def test_repeated_kills_of_queue_runner_and_ssh_processes_stop_no_running_command(own_site, seed):
    weather(own_site, Storm(own_site, seed, longest_pause=0.4), ("queue", "runner", "ssh", "sshd", "queue") * 10)

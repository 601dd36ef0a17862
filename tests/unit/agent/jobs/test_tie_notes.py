"""The job queue tells a supervisor which claim a start's job asks for."""

import subprocess
import sys

import psutil
import pytest
from shoal.agent.jobs.queue.batch import Batch
from shoal.agent.jobs.queue.dispatch import requests
from shoal.agent.jobs.queue.process.tie import Tie, write_note


@pytest.fixture
def tie(monkeypatch):
    tie = Tie()
    monkeypatch.setattr(requests, "is_cut", lambda _: tie.is_cut)  # a process cannot see its own lock
    yield tie
    tie.cut()


def test_the_note_follows_each_new_request_of_a_job(queue, tie):
    queue.submit(tie=tie.lock_file(queue.directory))
    first = queue.line()["1"].args["claim_id"]
    assert tie.job_claims() == {first: ""}
    queue.restart()
    queue.dispatcher.plan()
    assert list(tie.job_claims()) == [queue.line()["1"].args["claim_id"]] != [first]


@pytest.mark.parametrize(("tasks", "copies", "names"), [(1, 1, ["web"]), (2, 1, []), (1, 2, [])])
def test_only_a_job_with_one_claim_gets_a_note(queue, spec, tie, tasks, copies, names):
    spec = spec.but(request={"copies": copies}, terms=spec.terms.but(publish="web"))
    queue.store.add(Batch(spec=spec, is_array=tasks > 1, tie=tie.lock_file(queue.directory)), range(tasks), "token", 0)
    queue.dispatcher.plan()
    assert (len(queue.line()), list(tie.job_claims().values())) == (1, names)


def test_a_cut_tie_keeps_its_last_note_and_no_file(tie, tmp_path):
    path = tie.lock_file(str(tmp_path))
    write_note(path, "the-first", "web")
    write_note(path, "second", "web")
    tie.cut()
    write_note(path, "late", "web")
    write_note(tie.lock_file(str(tmp_path)), "later", "web")
    assert (tie.job_claims(), list(tmp_path.iterdir())) == ({"second": "web"}, [])


def test_a_cut_tie_leaves_no_descriptor_open(tie, tmp_path):
    before = psutil.Process().num_fds()
    tie.lock_file(str(tmp_path))
    tie.cut()
    assert psutil.Process().num_fds() <= before


def test_reading_the_note_keeps_the_lock(tie, tmp_path):
    path = tie.lock_file(str(tmp_path))
    assert tie.job_claims() == {}
    program = f"from shoal.agent.jobs.queue.process.tie import is_cut; print(is_cut({path!r}))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"

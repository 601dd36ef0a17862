"""The job queue tells a supervisor which claim a start's job asks for."""

import subprocess
import sys

import psutil
import pytest
from shoal.agent.jobs.queue.batch import BatchJob
from shoal.agent.jobs.queue.dispatch import claim_requests
from shoal.agent.jobs.queue.process.start_lock import StartLock, write_claim_id_to_lock_file


@pytest.fixture
def start_lock(monkeypatch):
    start_lock = StartLock()
    monkeypatch.setattr(
        claim_requests, "is_lock_file_released", lambda _: start_lock.is_released
    )  # a process cannot see its own lock
    yield start_lock
    start_lock.release()


def test_lock_file_is_updated_with_the_claim_id_of_each_new_request(queue, start_lock):
    queue.submit(tie=start_lock.create_lock_file(queue.directory))
    first = queue.pending_requests()["1"].args["claim_id"]
    assert start_lock.job_claims() == {first: ""}
    queue.restart()
    queue.dispatcher.reconcile_requests()
    assert list(start_lock.job_claims()) == [queue.pending_requests()["1"].args["claim_id"]] != [first]


@pytest.mark.parametrize(("tasks", "copies", "names"), [(1, 1, ["web"]), (2, 1, []), (1, 2, [])])
def test_claim_id_is_written_to_the_lock_file_only_for_a_single_claim_job(
    queue, spec, start_lock, tasks, copies, names
):
    spec = spec.replace(request={"copies": copies}, terms=spec.terms.replace(publish="web"))
    queue.store.add_job(
        BatchJob(spec=spec, is_array=tasks > 1, tie=start_lock.create_lock_file(queue.directory)),
        range(tasks),
        "token",
        0,
    )
    queue.dispatcher.reconcile_requests()
    assert (len(queue.pending_requests()), list(start_lock.job_claims().values())) == (1, names)


def test_released_lock_remembers_its_last_claim_id_and_deletes_its_file(start_lock, tmp_path):
    path = start_lock.create_lock_file(str(tmp_path))
    write_claim_id_to_lock_file(path, "the-first", "web")
    write_claim_id_to_lock_file(path, "second", "web")
    start_lock.release()
    write_claim_id_to_lock_file(path, "late", "web")
    write_claim_id_to_lock_file(start_lock.create_lock_file(str(tmp_path)), "later", "web")
    assert (start_lock.job_claims(), list(tmp_path.iterdir())) == ({"second": "web"}, [])


def test_a_released_lock_leaves_no_descriptor_open(start_lock, tmp_path):
    before = psutil.Process().num_fds()
    start_lock.create_lock_file(str(tmp_path))
    start_lock.release()
    assert psutil.Process().num_fds() <= before


def test_reading_claim_ids_from_the_lock_file_does_not_release_the_lock(start_lock, tmp_path):
    path = start_lock.create_lock_file(str(tmp_path))
    assert start_lock.job_claims() == {}
    program = f"from shoal.agent.jobs.queue.process import start_lock as m; print(m.is_lock_file_released({path!r}))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False\n"

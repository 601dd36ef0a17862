"""This release as the older queue. `tests/compat` has the earlier ones."""

import contextlib

import pytest
from shoal.agent.errors import Refused
from shoal.agent.jobs.model.spec import JobTerms
from shoal.agent.jobs.queue.batch import Batch, JobId
from shoal.agent.jobs.queue.compat_marks import mark
from shoal.agent.jobs.queue.database import open_database
from shoal.agent.jobs.queue.store import JobStore

FIRST = JobId(job=1)


@pytest.fixture
def database(tmp_path):
    with contextlib.closing(open_database(str(tmp_path))) as database:
        yield database


@pytest.fixture
def store(tmp_path, database):
    return JobStore(str(tmp_path), database)


@pytest.mark.parametrize("release", ["0.4.0", "0.5.0"])
def test_the_mark_of_a_known_release_hinders_nothing_and_goes_with_its_job(database, store, spec, release):
    store.add(Batch(spec=spec), [0], "token", 0.0)
    mark(database, 1, release)
    store.set_time(1, 60.0)
    store.cancel(FIRST, [], [], 1.0)
    assert store.retry(FIRST) == 1
    assert ([row["id"] for row in store.ready_jobs(())], store.waiting_for_others()) == ([1], [])
    assert store.batch(1).spec.terms.time_s == 60
    assert len(database.execute("SELECT * FROM needs")) == 1
    store.cancel(FIRST, [], [], 1.0)
    store.remove_old(1e9)
    assert database.execute("SELECT * FROM needs") == []


def test_a_job_of_a_later_release_waits_unchanged(database, store, spec):
    for token in "ab":
        store.add(Batch(spec=spec), [0], token, 0.0)
    mark(database, 1, "99.0.0")
    store.remove_old(1e9)
    assert [row["id"] for row in store.ready_jobs(())] == [2]
    with pytest.raises(Refused, match=r"needs a queue of release 99\.0\.0"):
        store.set_time(1, 60.0)
    assert store.cancel(FIRST, [], [], 1.0) == 1


@pytest.mark.parametrize("terms", [{"port": 80}, {"health_time_s": 9.0}, {"drain_time_s": 0.0}, {"labels": {"a": 1}}])
def test_a_job_needs_the_release_of_its_newest_term(spec, terms):
    jobs = (JobTerms(), JobTerms(publish="chat"), JobTerms(publish="chat", **terms))
    assert [Batch(spec=spec.but(terms=each)).release for each in jobs] == ["", "0.4.0", "0.5.0"]

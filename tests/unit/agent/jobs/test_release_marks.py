"""This release as the older queue."""

import contextlib

import pytest
from shoal.agent.errors import Refused
from shoal.agent.jobs.model.options import OPTIONS
from shoal.agent.jobs.model.spec import JobTerms
from shoal.agent.jobs.queue.batch import BatchJob, JobId
from shoal.agent.jobs.queue.database import open_database
from shoal.agent.jobs.queue.release_marks import mark_required_release
from shoal.agent.jobs.queue.store import JobStore
from shoal.capabilities.record.release_features import FEATURES

FIRST = JobId(job=1)


@pytest.fixture
def database(tmp_path):
    with contextlib.closing(open_database(str(tmp_path))) as database:
        yield database


@pytest.fixture
def store(tmp_path, database):
    return JobStore(str(tmp_path), database)


@pytest.mark.parametrize("release", ["0.4.0", "0.5.0", "0.18.0", "0.19.0"])
def test_job_that_requires_an_older_release_can_still_be_modified_and_retried(database, store, spec, release):
    store.add_job(BatchJob(spec=spec), [0], "token", 0.0)
    needed = 1 if release == "0.4.0" else f"queue {release}"
    database.execute("INSERT INTO needs VALUES (1, ?, NULL, ?)", (needed, release))
    store.set_time_limit(1, 60.0)
    store.cancel_tasks([FIRST], [], [], 1.0)
    assert store.retry_tasks(FIRST) == {1: 1}
    assert ([row["id"] for row in store.ready_jobs(())], store.jobs_with_remote_dependencies()) == ([1], [])
    assert store.load_job_definition(1).spec.terms.time_s == 60
    assert len(database.execute("SELECT * FROM needs")) == 1
    store.cancel_tasks([FIRST], [], [], 1.0)
    store.remove_expired_jobs(31 * 86400)
    assert database.execute("SELECT * FROM needs") == []


def test_job_that_requires_a_later_release_can_be_cancelled_but_not_started_or_changed(database, store, spec):
    for token in "ab":
        store.add_job(BatchJob(spec=spec), [0], token, 0.0)
    mark_required_release(database, 1, "99.0.0")
    store.remove_expired_jobs(31 * 86400)
    assert [row["id"] for row in store.ready_jobs(())] == [2]
    with pytest.raises(Refused, match=r"needs a queue of release 99\.0\.0"):
        store.set_time_limit(1, 60.0)
    assert store.cancel_tasks([FIRST], [], [], 1.0) == [1]


def test_job_with_a_feature_that_the_oldest_peer_lacks_is_marked(database, store, spec, monkeypatch):
    monkeypatch.setitem(FEATURES, "serving", ("99.0.0", "--port"))
    monkeypatch.setattr(OPTIONS["port"], "feature", "serving")
    for token, terms in enumerate((JobTerms(publish="chat", port=80), JobTerms(publish="chat"))):
        store.add_job(BatchJob(spec=spec.replace(terms=terms)), [0], str(token), 0.0)
    assert [tuple(row) for row in database.execute("SELECT job, must_succeed FROM needs")] == [(1, "99.0.0")]
    assert [row["id"] for row in store.ready_jobs(())] == [2]

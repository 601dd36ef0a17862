"""A worker's publications change without a gap, in which its supervisor would take it for ended."""

from unittest.mock import Mock

import pytest
from shoal.agent.jobs.lifecycle import publication


@pytest.mark.parametrize("is_answered", [True, False])
def test_worker_keeps_its_old_registration_until_the_agent_confirms_the_new_registration(monkeypatch, is_answered):
    monkeypatch.setattr(publication, "start_daemon_thread", lambda work: work())
    made = []
    listing = publication.WorkerPublications(Mock(keep_renewing=made.append), {"labels": {}}, lambda: None)
    listing.publish_state("h:1", {}, is_ready=False)
    if is_answered:
        made[0].update_from_response({})

    listing.publish_state("h:1", {"served": True}, is_ready=True)
    assert [each.is_finished for each in made] == [False, False, False]

    made[1].update_from_response({})
    listing.publish_state("h:1", {"served": True}, is_ready=True)
    assert [each.is_finished for each in made] == [True, False, False]

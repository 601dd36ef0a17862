"""Time limits, `cancel` and the lists of waiters, in a cluster with a node of release 0.2.0."""

import pytest
import scene
from releases import TODAY
from shoal.agent.errors import Refused


def test_claims_on_a_node_too_old_for_time_limits_can_be_granted_listed_and_cancelled(agents, directory, eventually):
    new, old = scene.start(agents, directory, new=(TODAY, scene.PLAIN), old=("78ccd073", scene.GPU_BOX))
    terms = {"ttl_s": 600, "time_s": 900, "grace_s": 30, "job": "17", "handover": "secret", "adopt_s": 600}
    claims = new.call("reserve", {"claim_id": "pair", "gpus": 1, "copies": 2, **terms})["claims"]
    assert [(claim["limit_s"], claim["job"], claim["ends_s"] > 0) for claim in claims] == [(None, None, True)] * 2

    def waiters():
        rows = new.call("claims", {"all": True, "fold": True})["waiters"]
        return {row["holder_name"]: (row["count"], row["nodes"]) for row in rows}

    with new.client() as here, old.client() as there:
        asked = {"gpus": 1, "wait_s": 600}
        streams = [
            client.stream("reserve_held", {"claim_id": f"{name}-{number}", **asked})
            for name, client in (("new", here), ("old", there))
            for number in range(2)
        ]
        assert all("waiting" in next(stream) for stream in streams)
        eventually(lambda: waiters() == {"new": (2, ["old"]), "old": (2, ["old"])}, "the waiters of both nodes")
        assert new.call("cancel", {"claim_id": "new-1"})["was"] == "waiter"
        assert [*streams[1]][-1]["verdict"] == "cancelled"
        with pytest.raises(Refused, match="too old"):
            here.cancel("old-1")
        for stream in streams:
            stream.close()
    assert [gpu["kept_for"] for gpu in new.call("gpus")["gpus"]] == [None, None]
    assert new.call("cancel", {"claim_id": "pair"})["claim_ids"] == ["pair.0", "pair.1"]
    eventually(lambda: not old.call("claims")["claims"], "the releases")

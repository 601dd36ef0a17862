import pytest
from shoal.agent.protocol.work_traits import WorkTraits
from shoal.capabilities.record.release_features import FEATURES


@pytest.mark.parametrize(
    ("traits", "arguments"),
    [
        (WorkTraits(), {}),
        (WorkTraits(is_submitted_job=True), {"features": ["submit"]}),
        (WorkTraits(is_worker=True), {"features": ["publish"]}),
        (WorkTraits(True, True, ("later",)), {"features": ["later", "publish", "submit"]}),
    ],
)
def test_traits_travel_as_agents_and_clients_of_0_19_0_send_them(traits, arguments, monkeypatch):
    monkeypatch.setitem(FEATURES, "later", ("99.0.0", "--later"))
    assert (traits.to_arguments(), WorkTraits.from_arguments(arguments)) == (arguments, traits)


def test_features_that_every_peer_has_are_not_required():
    assert WorkTraits.from_arguments({"features": ["send", "publish", "serving"]}) == WorkTraits(is_worker=True)

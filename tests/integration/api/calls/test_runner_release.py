from shoal.agent import __version__
from shoal.capabilities.record.release_features import is_older


async def test_claim_of_a_job_asks_for_a_runner_that_is_newer_than_0_19_0_and_that_this_node_has(answer):
    """A queue replaces its runner only if that is older than the release in the grant."""
    granted = await answer("claim", claim_id="a", memory_mb=1, handover="secret", adopt_s=60)
    assert is_older("0.19.0", granted["launch"]["version"])
    assert not is_older(__version__, granted["launch"]["version"])

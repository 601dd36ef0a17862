import pytest
from shoal.gossip.values.histogram import DEFAULT_BOUNDS, Histogram


def test_a_value_is_counted_in_the_first_bucket_whose_bound_it_does_not_exceed():
    seen = Histogram((1.0, 2.0))
    for value in (0.0, 1.0, 1.5, 2.0, 2.1, 99.0):
        seen.observe(value)
    assert seen.counts == [2, 2, 2]
    assert seen.total == pytest.approx(105.6)


def test_the_default_bucket_bounds_increase_strictly():
    assert sorted(set(DEFAULT_BOUNDS)) == list(DEFAULT_BOUNDS)
    assert len(Histogram().counts) == len(DEFAULT_BOUNDS) + 1

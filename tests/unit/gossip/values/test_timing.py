from __future__ import annotations

import pytest
from shoal.gossip import Settings
from shoal.gossip.values.timing import (
    dissemination_time,
    max_unconfirmed_suspicions,
    min_suspicion_timeout,
    retransmit_limit,
    suspicion_timeout,
)

LAN, LOCAL = Settings.lan(), Settings.local()


@pytest.mark.parametrize(("size", "seconds"), [(1, 4.0), (10, 4.0), (100, 8.0), (1000, 12.0)])
def test_the_minimum_suspicion_timeout_grows_with_the_logarithm_of_the_cluster_size(size, seconds):
    assert min_suspicion_timeout(LAN, size) == pytest.approx(seconds)


@pytest.mark.parametrize(("confirmations", "seconds"), [(0, 48.0), (1, 22.763), (2, 8.0), (3, 8.0)])
def test_confirmations_shorten_the_suspicion_timeout_from_its_maximum_to_its_minimum(confirmations, seconds):
    assert suspicion_timeout(LAN, 100, confirmations) == pytest.approx(seconds, abs=0.01)


def test_the_suspicion_timeout_is_the_minimum_if_no_confirmations_are_expected():
    assert suspicion_timeout(LAN, 3, 0) == min_suspicion_timeout(LAN, 3)
    assert suspicion_timeout(Settings.lan(suspicion_multiplier=2), 100, 0) == pytest.approx(4.0)


def test_dissemination_time_and_retransmit_limit_grow_with_the_logarithm_of_the_cluster_size():
    assert dissemination_time(LAN, 64) == pytest.approx(0.2 * 4)
    assert dissemination_time(LAN, 1) == dissemination_time(LAN, 2)
    assert [retransmit_limit(LAN, size) for size in (1, 9, 10, 1000)] == [4, 4, 8, 16]
    assert retransmit_limit(LOCAL, 5) == 2


def test_the_limit_of_unconfirmed_suspicions_grows_with_the_logarithm_of_the_cluster_size():
    assert [max_unconfirmed_suspicions(size) for size in (1, 2, 50, 1000)] == [2, 3, 7, 11]

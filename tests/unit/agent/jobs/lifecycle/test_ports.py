"""The choice of a worker's port, and the setting that bounds it."""

import sys

import pytest
from shoal.agent.config.validators import parse_port_range
from shoal.agent.errors import TryAgain
from shoal.agent.jobs.lifecycle.ports import JobPorts
from shoal.agent.jobs.model.spec import CopyLaunch
from shoal.capabilities.values.errors import ValueRefused

LAUNCH = CopyLaunch(claim={"node": "a", "fence": 7}, assigned={b"SHOAL_NODE": b"alpha"})


@pytest.mark.parametrize("last", [2001, 2099, 5000, 65535])
def test_each_port_of_the_range_is_tried_once(last):
    assert sorted(JobPorts(LAUNCH, (2000, last)).candidate_ports(0)) == list(range(2000, last + 1))


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
def test_port_assigned_to_one_job_is_unavailable_to_other_jobs_until_released():
    port = (first := JobPorts(LAUNCH)).hold_port(0)
    second = JobPorts(LAUNCH, (port, port))
    with pytest.raises(TryAgain, match=rf"claims.ports \({port}-{port}\) are in use on alpha"):
        second.hold_port(0)
    assert second.find_free_port(0) == 0
    first.release()
    assert second.find_free_port(0) == port


def test_port_range_is_parsed_with_a_dash_or_a_colon():
    assert {parse_port_range(typed) for typed in ("8000-8009", "8000:8009", " 8000 - 8009 ")} == {(8000, 8009)}


@pytest.mark.parametrize("typed", ["", 8000, "9000-8000", "80-90", "8000-70000", [8000, 8009]])
def test_malformed_reversed_or_out_of_bounds_port_range_is_rejected(typed):
    with pytest.raises(ValueRefused, match="a range of ports"):
        parse_port_range(typed)

"""A supervisor that is restarted with the same requirement objects keeps the digest that 0.15.0 gave its workers."""

import pytest
from shoal.agent.jobs.options import job_options
from shoal.agent.supervision.command import command_digest
from shoal.agent.supervision.digest_texts import with_digest_texts
from shoal.capabilities import PlacementRequirement, parse_requirement
from shoal.placement import Options, Preference

CHEAP, DEAR = parse_requirement("price<=0.5, kernel!=6.1"), PlacementRequirement().min_int("price", 2)


def digest(require, rules):
    job = job_options(["serve"], require=require, options=rules)
    return command_digest(with_digest_texts(job, [require, rules]), [])


@pytest.mark.parametrize(
    "rules", [{"prefer": [{"requirement": DEAR}]}, Options(prefer=(Preference(requirement=DEAR),))]
)
def test_an_object_is_hashed_as_the_text_that_it_had(rules):
    assert digest(CHEAP, rules) == digest('price<=v0.5, kernel!="6.1"', {"prefer": [{"requirement": "price>=2"}]})


def test_a_text_is_hashed_as_it_is():
    assert digest("price<2", None) == command_digest(job_options(["serve"], require="price<2"), [])

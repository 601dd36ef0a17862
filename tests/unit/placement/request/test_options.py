"""Invalid options are refused."""

import pytest
from shoal.capabilities import PlacementRequirement
from shoal.placement import OptionRefused, Options, Preference, Spread

ANY = PlacementRequirement()


@pytest.mark.parametrize(
    "fields",
    [{"count": 0}, {"count": 5000}, {"seed": -1}, {"seed": 1 << 64}, {"prefer_local": -1}, {"fallbacks": (ANY,) * 9}],
)
def test_options_out_of_range_are_refused(fields):
    with pytest.raises(OptionRefused) as refused:
        Options(**fields)
    assert refused.value.field == next(iter(fields))


def test_a_preference_needs_a_weight():
    with pytest.raises(OptionRefused):
        Preference(requirement=ANY, weight=0)
    with pytest.raises(OptionRefused):
        Spread(label="zone", max_skew=0)

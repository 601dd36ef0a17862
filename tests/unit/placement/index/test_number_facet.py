"""The sorted index of a label with many decimal values agrees with the terms themselves."""

from shoal.capabilities import NodeCapabilities, Not
from shoal.capabilities.requirement.numbers import NUMBER_TERMS
from shoal.placement.index.label_index import LabelIndex


def test_the_numeric_label_index_matches_direct_evaluation_after_value_changes():
    prices = [*(f"{cents / 100}" for cents in range(-50, 250)), 0, 1, 2, "1.00", "free", True]
    facet = LabelIndex.build("price", ((slot, NodeCapabilities({"price": price})) for slot, price in enumerate(prices)))
    terms = [kind("price", number) for kind in NUMBER_TERMS.values() for number in (-1, 0.455, 1)]
    for changed, new in enumerate([1, "none", "0.4550", "-7"]):
        facet = facet.with_value_changed(changed, prices[changed], new)
        prices[changed] = new
        for term in (*terms, *map(Not, terms)):
            expected = sum(1 << slot for slot, price in enumerate(prices) if term.fault({"price": price}) is None)
            assert facet.mask_satisfying(term, facet.nodes_with_label) == expected

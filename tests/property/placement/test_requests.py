"""Any input from a caller or another node is decoded to a value or refused with the package's error."""

import contextlib
import json

from hypothesis import given
from hypothesis import strategies as st
from shoal.capabilities.values.errors import ValueRefused
from shoal.placement import (
    FailureClass,
    Failures,
    FailureScope,
    History,
    Observation,
    Observations,
    ObservationScope,
    PlacementError,
    Task,
    extract_model_name,
    history_from_plain,
    history_to_plain,
    infer_requirements,
)
from shoal.placement.request.normalising import normalise_words
from shoal.placement.resources.demand import format_memory
from shoal.placement.wire.requests import options_from_map, policy_from_map, task_from_map

FIELDS = (
    *("description", "required_tools", "min_free_ram_mb", "requirement", "preferred_backends", "infer"),
    *("count", "spread", "label", "max_skew", "prefer", "weight", "fallbacks", "pick", "seed", "anti_affinity"),
    *("rank", "score", "without"),
)
texts = st.one_of(st.text(max_size=20), st.sampled_from(["gpu_nvidia", "4GiB", "zone=a", "best", "sticky:x", "exact"]))
junk = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), texts, st.binary(max_size=5)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.dictionaries(st.one_of(st.sampled_from(FIELDS), texts), inner, max_size=4),
    ),
    max_leaves=12,
)


@given(junk)
def test_random_placement_requests_decode_or_raise_value_refused(value):
    for decode in (task_from_map, options_from_map, policy_from_map):
        with contextlib.suppress(ValueRefused):
            decode(value)


@given(
    st.one_of(
        st.tuples(st.just(1), st.lists(st.lists(junk, max_size=12), max_size=2), junk),
        st.tuples(st.just(1), junk, st.lists(st.lists(junk, max_size=10), max_size=2)),
    )
)
def test_random_run_history_decodes_or_raises_placement_error(value):
    with contextlib.suppress(PlacementError):
        history_from_plain(value)


words = st.text(st.characters(codec="utf-8", exclude_categories=["C", "Z"]) | st.just(" "), max_size=20)
scopes = st.builds(ObservationScope, node=words, workload_class=words, backend=words, tool=words, model_name=words)
runs = st.builds(
    Observation,
    scope=scopes,
    observed_at=st.integers(1, 1 << 40).map(float),
    success=st.booleans(),
    wall_ms=st.integers(1, 1 << 40),
    peak_ram_mb=st.integers(0, 1 << 30),
    samples=st.integers(1, 1000),
)
failed = st.lists(st.tuples(words, st.sampled_from(FailureClass), st.integers(0, 1 << 30)), max_size=5)


@given(st.lists(runs, max_size=5), failed, st.integers(0, 2000))
def test_run_history_round_trips_and_is_trimmed_to_its_byte_budget(observations, failures, budget):
    held = Failures()
    for node, failure_class, at in failures:
        held = held.recorded(FailureScope(node=node, workload_class="x"), failure_class, float(at))
    history = History(observations=Observations(observations), failures=held)
    plain = history_to_plain(history)
    back = history_from_plain(plain)
    assert set(back.observations) == set(history.observations)
    assert set(back.failures) == set(history.failures)
    bounded = history_to_plain(history, max_bytes=budget)
    assert len(json.dumps(bounded[1:], ensure_ascii=False).encode("utf-8", "replace")) <= 3 * budget + 20
    assert history_from_plain(bounded) is not None


@given(st.text())
def test_requirement_inference_returns_a_task_for_any_description(text):
    task = infer_requirements(text).task
    assert task.description == text
    assert normalise_words(normalise_words(text)) == normalise_words(text)
    assert extract_model_name(text) == "" or extract_model_name(text) in text
    assert isinstance(task, Task)


@given(st.integers(-(1 << 40), 1 << 40))
def test_any_memory_amount_is_formatted_in_mib_or_gib(amount):
    assert format_memory(amount).endswith(("MiB", "GiB"))

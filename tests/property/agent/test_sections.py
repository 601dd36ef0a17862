"""Any bytes as a section of another node result in a value or a PayloadError. Fields of later versions are ignored."""

import contextlib

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from shoal.agent.cluster.section_fields import DECODERS, decode_section
from shoal.agent.config.node_name import is_valid_node_or_cluster_name
from shoal.agent.node.sections import (
    ENGINES_BYTES,
    HISTORY_BYTES,
    WEIGHT_LIMIT,
    EnginesPayload,
    HistoryPayload,
    PayloadError,
    RecordPayload,
    SchedulePayload,
)
from shoal.capabilities import NodeCapabilities
from shoal.placement import (
    Engines,
    FailureRecord,
    Failures,
    FailureScope,
    History,
    Observation,
    Observations,
    ObservationScope,
    ResidentModel,
    Schedulable,
)

labels = st.dictionaries(
    st.from_regex(r"[A-Za-z][A-Za-z0-9_.\-/]{0,20}", fullmatch=True),
    st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.text(max_size=40),
    max_size=12,
)
names = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]{0,60}", fullmatch=True).filter(is_valid_node_or_cluster_name)
# Text that can be displayed: no control characters, and no separators except a blank.
shown = st.characters(codec="utf-8", exclude_categories=["C", "Z"]) | st.just(" ")
records = st.builds(RecordPayload, names, st.text(max_size=20), st.builds(NodeCapabilities, labels))
schedules = st.builds(SchedulePayload, st.sampled_from(Schedulable), st.integers(0, WEIGHT_LIMIT))
amounts = st.integers(0, 2**40)
maybe = st.none() | st.booleans()
models = st.builds(
    ResidentModel,
    name=st.text(shown, min_size=1, max_size=40),
    engine=st.text(shown, min_size=1, max_size=12),
    vram_mb=st.none() | amounts,
    expires_at=st.none() | amounts,
)
engines = st.builds(
    EnginesPayload,
    st.builds(
        Engines,
        ollama_running=maybe,
        llama_server_running=maybe,
        llama_server_port=st.none() | st.integers(0, 65535),
        models=st.lists(models, max_size=8).map(tuple),
    ),
)
words = st.text(shown, max_size=60)
nodes = words | st.binary(min_size=16, max_size=16).map(bytes.hex)
runs = st.builds(
    Observation,
    scope=st.builds(ObservationScope, node=nodes, workload_class=words, backend=words, tool=words, model_name=words),
    observed_at=amounts.map(float),
    success=st.booleans(),
    wall_ms=st.integers(1, 2**40),  # the decoder caps larger measures
    peak_ram_mb=amounts,
    peak_vram_mb=amounts,
    samples=st.integers(1, 2**20),
)
failed = st.builds(
    FailureRecord,
    scope=st.builds(FailureScope, node=nodes, workload_class=words, tool=words, backend=words, surface=words),
    failure_class=words,
    count=st.integers(1, 2**20),
    expires_at=amounts.map(float),
    overridden=st.booleans(),
)
histories = st.builds(
    lambda seen, held: History(observations=Observations(seen), failures=Failures().merged(held)),
    st.lists(runs, max_size=12),
    st.lists(failed, max_size=6),
)
plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=8)
    | st.binary(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.integers(0, 9) | st.text(max_size=4) | st.binary(max_size=4), inner, max_size=4)
    ),
    max_leaves=12,
)
payloads = pytest.mark.parametrize("kind", [RecordPayload, SchedulePayload, EnginesPayload, HistoryPayload])


@given(records | schedules | engines)
def test_encoded_payload_decodes_to_an_equal_payload(payload):
    assert type(payload).decode(payload.encode()) == payload


@given(records | schedules | engines, st.lists(plain, max_size=4))
def test_fields_appended_by_a_later_version_are_ignored(payload, more):
    fields = msgpack.unpackb(payload.encode(), strict_map_key=False)
    # A later version appends after the optional fields, which `encode` leaves out when they are empty.
    fields += {RecordPayload: [None, [], ""], SchedulePayload: ["", None, None, None]}.get(type(payload), [])
    assert type(payload).decode(msgpack.packb([*fields, *more])) == payload


@given(histories)
def test_history_payload_keeps_the_newest_observations_that_fit_its_size_limit(history):
    packed = HistoryPayload(history).encode()
    assert len(packed) <= HISTORY_BYTES
    told = HistoryPayload.decode(packed).history
    assert set(told.failures) <= set(history.failures)
    assert set(told.observations) <= set(history.observations)
    latest = sorted((seen.observed_at for seen in history.observations), reverse=True)
    assert [seen.observed_at for seen in told.observations] == latest[: len(told.observations)]


@given(engines)
def test_engines_payload_exceeds_its_size_limit_by_at_most_32_bytes(payload):
    assert len(payload.encode()) <= ENGINES_BYTES + 32


def decoded(kind, data):
    with contextlib.suppress(PayloadError):
        assert type(kind.decode(data)) is kind


@payloads
@given(data=st.binary(max_size=300))
def test_arbitrary_bytes_decode_to_a_value_or_raise_payload_error(kind, data):
    decoded(kind, data)


@payloads
@given(value=plain | st.lists(plain, min_size=2, max_size=4))
def test_arbitrary_msgpack_structure_decodes_to_a_value_or_raises_payload_error(kind, value):
    decoded(kind, msgpack.packb(value))


@payloads
@given(payload=records | engines | histories.map(HistoryPayload), place=st.integers(0, 10_000), bit=st.integers(0, 7))
def test_payload_with_a_flipped_bit_decodes_to_a_value_or_raises_payload_error(kind, payload, place, bit):
    data = bytearray(payload.encode())
    data[place % len(data)] ^= 1 << bit
    decoded(kind, bytes(data))


@payloads
@pytest.mark.parametrize("opening", [b"\x91", b"\x81\x91", b"\x81\xa0", b"\xc7\x00\xff", b"\xdd\xff\xff\xff\xff"])
def test_deep_nesting_and_huge_length_prefixes_raise_only_payload_error(kind, opening):
    decoded(kind, opening * (16 * 1024 // len(opening)))


def test_label_source_without_the_detected_value_field_decodes_with_none():
    data = msgpack.packb(["peer", "1.0", NodeCapabilities({"rack": 1}).to_wire(), None, [[0, 1000]]])
    source = RecordPayload.decode(data).sources["rack"]
    assert (source.uid, source.detected) == (1000, None)


@pytest.mark.parametrize("kind", DECODERS)
def test_decoder_bug_is_handled_like_a_malformed_payload(kind, monkeypatch):
    decode = DECODERS[kind]
    monkeypatch.setitem(DECODERS, kind, lambda payload: {}["bug"] if payload else decode(payload))
    assert decode_section(kind, b"poison").keys() == decode(b"\xc1").keys()

import msgpack
import pytest
from shoal.agent.node.sections import (
    WEIGHT_LIMIT,
    EnginesPayload,
    PayloadError,
    RecordPayload,
    SchedulePayload,
    decode_agent_version,
)
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.placement import Schedulable

GPU = DeviceGroup(kind="gpu", vendor="nvidia", model="L40S", vram_mb=46068, count=2)
MACHINE = NodeCapabilities({"arch": "amd64", "gpu_nvidia": True, "ram_mb": 64000}, devices=(GPU,))
# Fields that later versions may append. None of them may make a node unusable for this version.
APPENDED = ([None], [1, "text"], [{"a": 1}], [{1: 2, 2: [3]}], [[{"deep": [1, 2, {"er": b"x"}]}] * 100], [b"\0" * 2000])


def test_node_record_round_trips_through_encoding():
    payload = RecordPayload("node-1", "0.1.0", MACHINE)
    assert RecordPayload.decode(payload.encode()) == payload


@pytest.mark.parametrize("schedulable", list(Schedulable))
@pytest.mark.parametrize("weight", [0, 1, 100, WEIGHT_LIMIT])
def test_schedule_round_trips_through_encoding(schedulable, weight):
    payload = SchedulePayload(schedulable, weight)
    assert SchedulePayload.decode(payload.encode()) == payload


def test_schedule_and_record_encode_to_the_fixed_wire_format():
    """Other versions read these bytes, so another format needs a new kind of section."""
    assert SchedulePayload().encode() == msgpack.packb([0, 100])
    assert SchedulePayload(Schedulable.CORDONED, 5).encode() == msgpack.packb([1, 5])
    assert SchedulePayload(Schedulable.DRAINING, 5).encode() == msgpack.packb([2, 5])
    assert RecordPayload("n", "1", MACHINE).encode() == msgpack.packb(["n", "1", MACHINE.to_wire()])


@pytest.mark.parametrize("more", APPENDED)
def test_fields_appended_by_a_later_version_are_ignored(more):
    record = msgpack.packb(["n", "9", MACHINE.to_wire(), *more])
    assert RecordPayload.decode(record) == RecordPayload("n", "9", MACHINE)
    assert SchedulePayload.decode(msgpack.packb([2, 7, *more])) == SchedulePayload(Schedulable.DRAINING, 7)


@pytest.mark.parametrize(
    ("fields", "place"),
    [
        ([], "record"),
        (["n", "1"], "record"),
        ({"name": "n"}, "record"),
        ("name", "record"),
        (None, "record"),
        ([b"n", "1", b""], "record.name"),
        ([7, "1", b""], "record.name"),
        (["n", 1, b""], "record.agent_version"),
        (["n", "1", "text"], "record.capabilities"),
        (["n", "1", None], "record.capabilities"),
        (["n", "1", [1, [], [], [], []]], "record.capabilities"),
        (["n", "1", b""], "record.capabilities"),
        (["n", "1", b"\xc1"], "record.capabilities"),
        (["n", "1", msgpack.packb([99, [], [], [], []])], "record.capabilities"),
        (["n", "1", msgpack.packb([1, [], [], ["no key!", 1], []])], "record.capabilities"),
    ],
)
def test_malformed_record_is_rejected_with_the_field_name(fields, place):
    with pytest.raises(PayloadError, match=f"^{place}: "):
        RecordPayload.decode(msgpack.packb(fields))


@pytest.mark.parametrize(
    "name",
    ["", "x" * 254, "ä" * 127, "-oProxyCommand=id", "$(touch${IFS}PWNED)", "`id`", "a b", "a\nb", "\x1b[31m", "a" * 32],
)
def test_invalid_node_name_is_blanked_but_the_rest_of_the_record_is_kept(name):
    record = RecordPayload.decode(msgpack.packb([name, "1", MACHINE.to_wire()]))
    assert (record.name, record.bad_name, record.capabilities) == ("", name, MACHINE)


def test_version_with_a_terminal_escape_sequence_decodes_as_none():
    assert decode_agent_version(msgpack.packb(["n", "1.2.3+x", b""])) == "1.2.3+x"
    assert decode_agent_version(msgpack.packb(["n", "1\x1b[2J", b""])) is None


def test_model_entry_with_control_characters_is_skipped_and_other_models_are_kept():
    rows = [["a\nb", "ollama", 1, None], ["good", "ollama", 1, None], ["x", "\x07", 1, None]]
    payload = EnginesPayload.decode(msgpack.packb([True, None, None, rows]))
    assert [model.name for model in payload.engines.models] == ["good"]


@pytest.mark.parametrize(
    ("fields", "place"),
    [
        ([0], "schedule"),
        ([True, 100], "schedule.schedulable"),
        ([-1, 100], "schedule.schedulable"),
        ([3, 100], "schedule.schedulable"),
        (["yes", 100], "schedule.schedulable"),
        ([0, True], "schedule.weight"),
        ([0, -1], "schedule.weight"),
        ([0, WEIGHT_LIMIT + 1], "schedule.weight"),
        ([0, 1.0], "schedule.weight"),
    ],
)
def test_malformed_schedule_is_rejected_with_the_field_name(fields, place):
    with pytest.raises(PayloadError, match=f"^{place}: "):
        SchedulePayload.decode(msgpack.packb(fields))


def test_node_name_of_253_characters_round_trips():
    payload = RecordPayload("x" * 253, "1", MACHINE)
    assert RecordPayload.decode(payload.encode()).name == "x" * 253


@pytest.mark.parametrize("length", range(40))
def test_truncated_node_record_is_rejected(length):
    whole = RecordPayload("node-1", "0.1.0", MACHINE).encode()
    with pytest.raises(PayloadError):
        RecordPayload.decode(whole[:length])


@pytest.mark.parametrize("key", [[1], [], {}], ids=repr)
def test_payload_with_an_unhashable_map_key_is_rejected(key):
    odd = msgpack.packb([0, 100])[1:] + b"\x81" + msgpack.packb(key) + b"\1"
    with pytest.raises(PayloadError, match="not msgpack"):
        SchedulePayload.decode(b"\x93" + odd)


def test_payload_with_trailing_bytes_is_rejected():
    with pytest.raises(PayloadError, match="not msgpack"):
        SchedulePayload.decode(SchedulePayload().encode() + b"\0")

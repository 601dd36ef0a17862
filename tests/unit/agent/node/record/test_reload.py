"""Repeated detection and disk measurements: what the node publishes and logs."""

import contextlib

import attrs
import pytest
import structlog
from shoal.agent.config.settings import DetectConfig
from shoal.agent.errors import Refused
from shoal.agent.node import hardware as machine
from shoal.agent.node.disks import DiskSpace
from shoal.agent.node.record import record_manager
from shoal.agent.node.record.layers import MAX_CONFIGURED_LABEL_BYTES
from shoal.agent.node.sections import RecordPayload
from shoal.agent.node.state.directory import StateDirectory
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.capabilities.probes.access.findings import DetectWarning
from shoal.capabilities.survey import Detection, Directories

from tests.unit.agent.node.blocking import BlockingRecord

GPU = DeviceGroup(kind="gpu", vendor="nvidia", model="a100", vram_mb=40960, count=2)
SLOW = DetectWarning("nvidia", "NVML", "the driver does not answer")


class Machine:
    """The results of the next detection and disk measurement."""

    def __init__(self):
        self.labels = {"arch": "amd64", "os": "linux", "gpu_count": 2}
        self.devices = (GPU,)
        self.vitals = {"gpu_vram_free_mb": 40000, "load1_centi": 7}
        self.warnings = ()
        self.free = {}
        self.asked = []

    def detect(self, *, directories, facades):
        self.asked.append(directories)
        return Detection(
            record=NodeCapabilities(self.labels, self.devices),
            vitals=self.vitals,
            warnings=self.warnings,
            sources={},
            engines={},
            models=(),
            seconds={},
        )

    async def measure_disks(self, paths):
        return {path: DiskSpace(free_mb=self.free.get(path)) for path in paths}


@pytest.fixture
def found(monkeypatch):
    pretended = Machine()
    monkeypatch.setattr(machine.survey, "detect", pretended.detect)
    monkeypatch.setattr("shoal.agent.node.record.record_manager.measure_disks", pretended.measure_disks)
    monkeypatch.setattr(machine.survey, "sample_vitals", lambda: {"load1_centi": 42})
    return pretended


@pytest.fixture
def published():
    return []


@pytest.fixture
def publish(published):
    def publish(payload):
        published.append(RecordPayload.decode(payload).capabilities)

    return publish


@pytest.fixture
def logged(monkeypatch):
    with structlog.testing.capture_logs() as logs:
        monkeypatch.setattr(record_manager, "log", structlog.get_logger())
        yield lambda: [entry.get("what") or entry["event"] for entry in logs]


@pytest.fixture
def make(found, publish):
    async def make(configured=(), **detect):
        made = BlockingRecord("n1", DetectConfig(**detect), dict(configured), None, send=publish)
        await made.detect()
        return made

    return make


# Reload


async def test_reload_returns_the_label_changes_and_publishes_the_record_once(make, found, published):
    one = await make({"rack": 7, "zone": "a", "spot": True})
    found.labels = {"arch": "amd64", "os": "linux", "gpu_count": 1, "kvm": True}
    found.devices = (attrs.evolve(GPU, count=1),)
    changes = await one.reload(DetectConfig(labels_dir="", probes_dir="/srv"), {"rack": "7", "zone": "a"})
    assert (changes.added, changes.removed) == ({"kvm": True}, {"spot": True})
    assert changes.changed == {"gpu_count": (2, 1), "rack": (7, "7")}, "a value of another type is a change"
    assert changes.devices_changed
    assert changes.changed_label_keys == ["gpu_count", "kvm", "rack", "spot"]
    assert published == [one.record]
    assert found.asked == [Directories(), Directories(None, "/srv")]


async def test_a_reload_that_finds_nothing_new_publishes_nothing(make, published):
    one = await make({"rack": 7})
    changes = await one.reload(DetectConfig(), {"rack": 7})
    assert (changes.changed_label_keys, changes.devices_changed, published) == ([], False, [])


async def test_label_set_at_run_time_survives_a_reload(make, found):
    one = await make({"zone": "a"})
    one.set_labels({"zone": "b"})
    changes = await one.reload(DetectConfig(), {"zone": "c"})
    assert (changes.changed_label_keys, one.record.labels["zone"]) == ([], "b")


async def test_configured_or_detected_label_overrides_a_label_set_by_an_unprivileged_user(make, found, logged):
    one = await make({"rack": 7})
    one.may_override = lambda uid: uid == 0
    one.set_labels({"quarantine": False, "kvm": False, "note": "mine"}, 1000)
    one.set_labels({"zone": "b"}, 0)
    found.labels = found.labels | {"kvm": True}
    await one.reload(DetectConfig(), {"quarantine": True, "zone": "a"})
    kept = {key: one.record.labels[key] for key in ("quarantine", "kvm", "note", "zone")}
    assert kept == {"quarantine": True, "kvm": True, "note": "mine", "zone": "b"}


async def test_reload_with_an_oversized_record_is_refused_and_keeps_the_previous_record(make, found, published):
    one = await make({"rack": 7})
    before = one.record
    with pytest.raises(Refused):
        await one.reload(DetectConfig(), {f"label-{number}": "x" * 200 for number in range(100)})
    assert (one.record, one.operator_labels, published) == (before, {"rack": 7}, [])


# Warnings and disks


async def test_detection_warning_is_logged_again_only_after_it_has_cleared(make, found, logged):
    found.warnings = (SLOW,)
    one = await make()
    await one.reload(DetectConfig(), {})
    assert logged() == [str(SLOW)]
    assert one.warnings == (SLOW,)
    found.warnings = ()
    await one.reload(DetectConfig(), {})
    assert one.warnings == ()
    found.warnings = (SLOW,)
    await one.reload(DetectConfig(), {})
    assert logged() == [str(SLOW)] * 2


async def test_full_or_unresponsive_disk_gives_a_warning(make, found, logged):
    one = await make(disk_paths=("/srv", "/dead"))
    found.free = {"/srv": 63}
    await one.measure_disks()
    assert one.disk_free_mb == {"/srv": 63, "/dead": None}
    assert [warning.source for warning in one.warnings] == ["/srv", "/dead"]
    found.free = {"/srv": 62}
    await one.measure_disks()
    assert len(logged()) == 2, "not logged again when only the number changes"
    found.free = {"/srv": 64, "/dead": 100}
    await one.measure_disks()
    assert one.warnings == ()


async def test_no_disk_is_measured_without_configured_paths(make):
    one = await make()
    await one.measure_disks()
    assert one.disk_free_mb == {}


async def test_hardware_label_override_is_dropped_when_its_user_loses_permission(make, found, logged):
    one = await make({})
    one.set_labels({"cpu_count": 99, "note": "mine"}, 1000)
    one.set_labels({"gpu_vram_mb": 1000}, 0)
    one.may_override = lambda uid: uid == 0
    await one.detect()
    assert one.operator_labels == {"note": "mine", "gpu_vram_mb": 1000}


async def test_a_disk_that_is_full_a_second_time_is_logged_again(make, found, logged):
    one = await make(disk_paths=("/srv",))
    for free in (1, 1000, 1):
        found.free = {"/srv": free}
        await one.measure_disks()
    assert len(logged()) == 2


async def test_refused_reload_does_not_delete_stored_labels(found, publish, tmp_path):
    with contextlib.closing(StateDirectory(tmp_path / "state")) as state:
        one = BlockingRecord("n1", DetectConfig(), {}, state, send=publish)
        one.may_override = lambda uid: uid == 0
        one.set_labels({"note": "mine"}, 1000)
        with pytest.raises(Refused):
            await one.reload(DetectConfig(), {"note": "ours"} | {f"label-{n}": "x" * 200 for n in range(100)})
        assert "note" in state.load("labels")
        await one.reload(DetectConfig(), {"note": "ours"})
        assert "note" not in state.load("labels")


async def test_reload_refuses_configured_labels_that_exceed_the_size_limit(make, published):
    made = await make()
    labels = {f"label{number}": "x" * 200 for number in range(MAX_CONFIGURED_LABEL_BYTES // 200)}
    with pytest.raises(Refused, match="configured labels take"):
        await made.reload(DetectConfig(), labels)
    assert published == []

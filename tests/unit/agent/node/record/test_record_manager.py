import attrs
import pytest
import trio
from shoal.agent import __version__
from shoal.agent.config.config import Config
from shoal.agent.config.settings import DetectConfig
from shoal.agent.errors import BadArgument, Refused, StateUnusable
from shoal.agent.node.clock import ClockReading
from shoal.agent.node.hardware import DetectedHardware
from shoal.agent.node.record import record_manager as surveyor_module
from shoal.agent.node.sections import CONFIGURED, LabelSource, RecordPayload
from shoal.agent.node.state.directory import StateDirectory
from shoal.capabilities import NodeCapabilities, parse_requirement
from shoal.capabilities.probes.access.findings import DetectWarning
from shoal.capabilities.survey import Detection, Directories
from shoal.gossip.values.member import MAX_SECTION_BYTES

from tests.unit.agent.node.blocking import BlockingRecord

DETECTED = {"arch": "amd64", "os": "linux", "ram_mb": 16000, "gpu_nvidia": True}


class Published(list):
    """Collects published records."""

    def __call__(self, payload):
        self.append(RecordPayload.decode(payload))

    @property
    def labels(self):
        return dict(self[-1].capabilities.labels)


@pytest.fixture
def published():
    return Published()


@pytest.fixture
def state(tmp_path):
    directory = StateDirectory(tmp_path / "state")
    yield directory
    directory.close()


@pytest.fixture
def detected(monkeypatch):
    """Replaces detection. Returns the list of the directories that it was called with."""
    asked = []

    def detect(*, directories, facades=None):
        asked.append(directories)
        return Detection(
            record=NodeCapabilities(DETECTED),
            vitals={},
            warnings=(DetectWarning("nvidia", "nvml", "the driver does not answer"),),
            sources={},
            engines={},
            models=(),
            seconds={},
        )

    monkeypatch.setattr(surveyor_module.survey, "detect", detect)
    monkeypatch.setattr(surveyor_module.survey, "detect_host", detect)
    monkeypatch.setattr(surveyor_module.survey, "sample_vitals", lambda: {"load1_centi": 42})
    return asked


@pytest.fixture
def make(detected, published, state):
    async def make(configured=(), *, keep=True, **detect):
        made = BlockingRecord("n1", DetectConfig(**detect), dict(configured), state if keep else None, send=published)
        await made.detect()
        return made

    return make


# The record


async def test_published_record_contains_the_node_name_version_and_detected_labels(make, detected, published):
    own_record = await make()
    own_record.publish()
    (payload,) = published
    assert (payload.name, payload.agent_version, payload.capabilities.labels) == ("n1", __version__, DETECTED)
    assert [str(warning) for warning in own_record.warnings] != []
    assert detected == [Directories("/etc/shoal/labels.d", "/etc/shoal/probes.d")]


async def test_detection_uses_the_configured_label_and_probe_directories(make, detected):
    await make(labels_dir="/srv/labels", probes_dir="")
    assert detected == [Directories("/srv/labels", None)]


async def test_simulated_machine_detects_only_os_and_architecture(make, detected):
    own_record = await make({"ram_mb": 999}, enabled=False)
    assert own_record.record.labels == {"arch": "amd64", "os": "linux", "ram_mb": 999}
    assert own_record.warnings == ()
    assert detected == [Directories("/etc/shoal/labels.d", None)], "hooks do not run for a simulated machine"
    assert (own_record.sample_vitals().ram_available_mb, own_record.sample_vitals().load1_centi) == (999, 0)


async def test_gpu_labels_of_a_simulated_machine_create_matching_devices(make):
    labels = {"gpu_nvidia": True, "gpu_count": 2, "gpu_name": "NVIDIA GeForce RTX 4090", "gpu_vram_mb": 24564}
    own_record = await make(labels, enabled=False)
    assert own_record.record.satisfies(parse_requirement("gpu[vram_mb>=24GB, model=geforce-rtx-4090, vendor=nvidia]*2"))
    assert not own_record.record.satisfies(parse_requirement("gpu[]*3"))
    own_record.set_labels({"gpu_count": 1})
    assert [group.count for group in own_record.record.devices] == [1]
    assert (await make(labels)).record.devices == (), "on a real machine, only detected GPUs count"


@pytest.mark.parametrize("count", [0, -1, True, "2", 65_536, None])
async def test_an_invalid_gpu_count_gives_no_devices(make, count):
    labels = {} if count is None else {"gpu_count": count}
    own_record = await make({"gpu_name": "X", "gpu_vram_mb": -1, **labels}, enabled=False)
    assert own_record.record.devices == ()
    odd = await make({"gpu_name": "NVIDIA", "gpu_vram_mb": -1, "gpu_count": 1}, enabled=False)
    assert [(group.model, group.vram_mb, group.vendor) for group in odd.record.devices] == [(None, None, None)]


async def test_sampled_vitals_contain_the_machines_load(make):
    assert (await make()).sample_vitals().load1_centi == 42


async def test_labels_set_at_run_time_override_configured_and_detected_ones(make, published):
    own_record = await make({"region": "eu", "ram_mb": 8000})
    assert own_record.record.labels == DETECTED | {"region": "eu", "ram_mb": 8000}
    own_record.set_labels({"region": "us", "gpu_nvidia": False})
    assert published.labels == DETECTED | {"region": "us", "ram_mb": 8000, "gpu_nvidia": False}
    assert own_record.operator_labels == {"gpu_nvidia": False, "ram_mb": 8000, "region": "us"}


# Labels set at run time


async def test_run_time_labels_survive_an_agent_restart(make, published):
    first = await make({"region": "eu"})
    first.set_labels({"region": "us", "spot": True, "price": 3})
    second = await make({"region": "eu"})
    assert second.record.labels == DETECTED | {"region": "us", "spot": True, "price": 3}
    assert second.unset_labels(["region"]) == ["region"]
    assert published.labels["region"] == "eu", "the configured value is visible again"
    assert (await make({"region": "eu"})).operator_labels == {"price": 3, "region": "eu", "spot": True}


async def test_run_time_labels_are_lost_at_restart_without_a_state_directory(make):
    own_record = await make(keep=False)
    own_record.set_labels({"spot": True})
    assert own_record.operator_labels == {"spot": True}
    assert (await make(keep=False)).operator_labels == {}


@pytest.mark.parametrize("bad", [{"no key!": 1}, {"": 1}, {"x": 1.5}, {"x": None}, {"x": "y" * 300}, {"x": 2**63}])
async def test_one_invalid_label_rejects_the_whole_update(make, published, state, bad):
    own_record = await make()
    with pytest.raises(BadArgument, match=r"labels\."):
        own_record.set_labels({"good": 1, **bad})
    assert (own_record.operator_labels, published, state.load("labels")) == ({}, [], None)


async def test_labels_beyond_the_record_size_limit_are_refused_and_not_stored(make, published, state):
    own_record = await make()
    own_record.set_labels({"kept": 1})
    with pytest.raises(Refused, match=r"may use 8192 bytes of the record; only 81\d\d bytes are left"):
        own_record.set_labels({f"label-{number}": "x" * 200 for number in range(100)})
    assert (own_record.operator_labels, len(published), state.load("labels")) == ({"kept": 1}, 1, {"kept": 1})


async def test_label_is_refused_if_the_node_record_would_exceed_the_gossip_size_limit(make, state, monkeypatch):
    own_record = await make()
    monkeypatch.setattr(surveyor_module, "MAX_SECTION_BYTES", 10)
    with pytest.raises(Refused, match="more than gossip can send"):
        own_record.set_labels({"zone": "b"})
    assert (own_record.operator_labels, state.load("labels")) == ({}, None)


async def test_label_change_is_rolled_back_if_it_cannot_be_stored(make, published, state, monkeypatch):
    own_record = await make()
    own_record.set_labels({"zone": "a"})

    def full(*_args):
        raise StateUnusable("/state/labels.json", "No space left on device")

    monkeypatch.setattr(state, "save", full)
    with pytest.raises(StateUnusable):
        own_record.set_labels({"zone": "b"})
    with pytest.raises(StateUnusable):
        own_record.unset_labels(["zone"])
    assert own_record.operator_labels == {"zone": "a"}
    assert published.labels["zone"] == "a", "the cluster gets the labels that are in use"


async def test_unset_returns_the_removed_labels_and_ignores_unknown_keys(make, published):
    own_record = await make()
    own_record.set_labels({"a": 1, "b": 2})
    assert own_record.unset_labels(["b", "never-was"]) == ["b"]
    assert published.labels == DETECTED | {"a": 1}
    count = len(published)
    assert own_record.unset_labels(["never-was"]) == []
    assert len(published) == count


@pytest.mark.parametrize(
    ("key", "hint"),
    [
        ("region", "remove the label from the configuration"),
        ("ram_mb", "a detected label cannot be removed; set another"),
    ],
)
async def test_configured_or_detected_label_cannot_be_unset(make, key, hint):
    own_record = await make({"region": "eu"})
    own_record.set_labels({"a": 1})
    with pytest.raises(Refused, match=key) as caught:
        own_record.unset_labels(["a", key])
    assert caught.value.hint.startswith(hint)
    assert own_record.operator_labels == {"a": 1, "region": "eu"}, "either all labels are removed or none"


@pytest.mark.parametrize("stored", [None, "text", 7, [], ["a"], {"a": 1.5}, {"no key!": 1}, {"a": None}, {"": 1}])
async def test_invalid_stored_labels_are_dropped(make, state, stored):
    state.save("labels", stored)
    assert (await make()).operator_labels == {}


async def test_valid_stored_labels_are_kept_beside_an_invalid_label(make, state):
    state.save("labels", {"good": 1, "bad key": 2, "also": True})
    assert (await make()).operator_labels == {"also": True, "good": 1}


async def test_corrupt_label_file_loses_its_labels_but_new_labels_can_be_stored(make, state):
    (await make()).set_labels({"zone": "b"})
    file = state.path / "labels.json"
    file.write_bytes(file.read_bytes()[:-1])
    own_record = await make()
    assert own_record.operator_labels == {}
    own_record.set_labels({"zone": "c"})
    assert (await make()).operator_labels == {"zone": "c"}


# Size limits of the record


def many(count, name="label"):
    return {f"{name}-{number:03}": "x" * 200 for number in range(count)}


async def test_run_time_labels_beyond_their_size_budget_are_refused(make, published):
    own_record = await make()
    own_record.set_labels(many(38))
    with pytest.raises(Refused, match="are left"):
        own_record.set_labels({"one": "x" * 200, "more": "x" * 200})
    own_record.set_labels({"short": 1})
    own_record.unset_labels(["label-000", "label-001"])
    own_record.set_labels({"one": "x" * 200})
    assert len(published.labels) == 38 - 2 + 2 + len(DETECTED)


async def test_stored_labels_are_omitted_from_an_oversized_record_until_space_is_freed(make, published, state):
    """The labels were stored before the configuration got more labels. The next start must not fail with code 78."""
    state.save("labels", many(70, "stored") | {"tiny": 1})
    own_record = await make(configured=many(20, "configured"))
    with pytest.raises(Refused):
        own_record.publish()
    own_record.publish_trimmed_record()
    assert {"tiny", *many(20, "configured"), *DETECTED} <= published.labels.keys()
    assert 0 < len(own_record._layers.omitted) < 40
    assert {
        warning.source for warning in own_record.warnings if "not published" in str(warning)
    } >= own_record._layers.omitted
    assert len(state.load("labels")) == 71, "no stored label is lost"
    assert own_record.operator_labels.keys() >= own_record._layers.omitted, (
        "labels that are not published are listed and can be removed"
    )
    own_record.unset_labels([key for key in many(70, "stored") if key not in own_record._layers.omitted][:50])
    assert own_record._layers.omitted == frozenset()
    assert len(own_record.operator_labels) == 41
    assert own_record.operator_labels.items() <= published.labels.items()


async def test_reload_without_changes_does_not_republish_a_truncated_node_record(make, published, state):
    state.save("labels", many(90, "stored"))
    own_record = await make()
    own_record.publish_trimmed_record()
    assert own_record._layers.omitted
    await own_record.reload(DetectConfig(), {})
    assert len(published) == 1


async def test_oversized_record_omits_run_time_labels_before_configured_labels(make, published, state):
    state.save("labels", {"stored": "x" * 100} | many(60, "set"))
    own_record = await make(configured=many(50, "configured"))
    own_record.publish_trimmed_record()
    assert any(key.startswith("set") for key in own_record._layers.omitted)
    assert own_record._layers.omitted.isdisjoint(many(50, "configured"))
    assert DETECTED.items() <= published.labels.items(), "detected labels stay"
    with pytest.raises(Refused, match="configured labels take"):
        (await make(configured=many(70, "configured"))).publish_trimmed_record()


async def test_simulated_machine_reads_label_files_only_from_an_explicit_directory(tmp_path):
    """With `--no-detect`, `--labels-dir` was once ignored.

    The default directory is not read, because it describes the real machine.
    """
    files = tmp_path / "labels.d"
    files.mkdir(mode=0o755)
    (files / "ours.toml").write_text('rack = 7\n"bad key" = 1\n')
    (files / "ours.toml").chmod(0o644)
    given = Config.of({"detect": {"enabled": False, "labels_dir": str(files), "probes_dir": "/p"}})
    own_record = BlockingRecord("n1", given.detect, {}, None, send=[].append)
    await own_record.detect()
    assert set(own_record.record.labels) == {"arch", "os", "rack"}
    assert ["bad key" in str(warning) for warning in own_record.warnings] == [True]
    assert [warning for warning in given.warnings if "are not run" in warning]
    assert Config.of({"detect": {"enabled": False}}).detect.labels_dir == ""
    (files / "ours.toml").write_text("".join(f'k{number} = "{"x" * 200}"\n' for number in range(100)))
    await own_record.reload(given.detect, {})
    assert ["100 labels make the record too large" in str(warning) for warning in own_record.warnings] == [True]


async def test_startup_does_not_wait_for_slow_probe_programs_and_publishes_their_labels_later(
    detected, monkeypatch, tmp_path, autojump_clock
):
    """A program in probes.d that hung once delayed the start by 6 s."""
    (tmp_path / "slow").touch()
    detect = surveyor_module.detect_hardware

    async def slow(config):
        if config.probes_dir:
            await trio.sleep(5)
            return attrs.evolve(found := await detect(config), record=found.record.with_labels({"hooked": True}))
        return await detect(config)

    monkeypatch.setattr("shoal.agent.node.record.record_manager.detect_hardware", slow)
    begun, published = trio.current_time(), []
    own_record = BlockingRecord("n1", DetectConfig(probes_dir=str(tmp_path)), {}, None, send=published.append)
    await own_record.detect()
    assert trio.current_time() - begun <= 2
    assert own_record.record.labels == DETECTED
    await own_record.redetect_if_hooks_were_skipped()
    (payload,) = published
    assert RecordPayload.decode(payload).capabilities.labels["hooked"] is True
    await own_record.redetect_if_hooks_were_skipped()
    assert len(published) == 1


async def test_a_reload_publishes_the_new_source_of_an_unchanged_label(make, published):
    own_record = await make()
    own_record.publish()
    await own_record.reload(DetectConfig(), {"ram_mb": 16000})
    assert published[-1].sources == {"ram_mb": LabelSource(CONFIGURED, 16000)}
    await own_record.reload(DetectConfig(), {})
    assert published[-1].sources == {}


async def test_node_record_at_its_size_limit_is_still_published_after_a_clock_step(detected, state):
    """A large step takes 4 bytes more in the record than no step."""
    sizes = []

    def send(payload):
        assert len(payload) <= MAX_SECTION_BYTES
        sizes.append(len(payload))

    state.save("labels", {f"label-{number:03}": "x" * 80 for number in range(200)})
    name = "n" * 32  # up to 255 characters, the header stays the same
    own_record = BlockingRecord(name, DetectConfig(), {}, state, send)
    own_record.read_clock = lambda: ClockReading(unix=1, ticks=1)
    await own_record.detect()
    own_record.publish_trimmed_record()
    own_record._name += "x" * (MAX_SECTION_BYTES - sizes[-1])
    own_record.publish()
    assert sizes[-1] == MAX_SECTION_BYTES
    own_record.read_clock = lambda: ClockReading(unix=1, ticks=1, step=1_800_000_000)
    own_record.republish_if_clock_changed()
    assert len(sizes) == 3


async def test_slow_detection_is_not_repeated_without_a_probes_directory(monkeypatch, tmp_path, autojump_clock):
    """An empty `probes_dir` was taken for the working directory, and its files for hook programs."""
    (tmp_path / "file").touch()
    monkeypatch.chdir(tmp_path)
    runs = []

    async def slow(config):
        runs.append(config)
        await trio.sleep(5)
        return DetectedHardware()

    monkeypatch.setattr("shoal.agent.node.record.record_manager.detect_hardware", slow)
    own_record = BlockingRecord("n1", DetectConfig(probes_dir=""), {}, None, [].append)
    await own_record.detect()
    await own_record.redetect_if_hooks_were_skipped()
    assert len(runs) == 1

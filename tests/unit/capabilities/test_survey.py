import subprocess
import sys
import threading

import attrs
import pytest
from shoal.capabilities import survey
from shoal.capabilities.probes.gpu import nvidia
from shoal.capabilities.probes.software import label_files, tools
from shoal.capabilities.survey import detect, sample_vitals


def test_detect_on_the_real_machine_reports_plausible_arch_os_cpu_and_memory():
    found = detect()
    assert isinstance(found.record.get("arch"), str)
    assert found.record.get("arch") not in ("", "unknown")
    assert found.record.get("os") in ("linux", "darwin", "windows")
    assert type(found.record.get("gpu_nvidia")) is bool
    assert found.record.get("cpu_count") >= 1
    assert 0 < found.record.get("cpu_usable_milli") <= found.record.get("cpu_count") * 1000
    assert found.record.get("ram_limit_mb") <= found.record.get("ram_mb")


def test_arch_and_os_labels_are_set_even_if_uname_returns_empty_fields(fake_machine):
    machine = fake_machine({"call:os.uname": {"sysname": "", "machine": "", "nodename": "", "release": ""}})
    machine.description["call:platform.machine"] = ""
    labels = detect(machine.reader, machine.facades).record.labels
    assert (labels["os"], labels["arch"]) == ("linux", "amd64")
    assert (labels["gpu_nvidia"], labels["gpu_count"]) == (False, 0)


def test_every_label_has_a_source():
    found = detect()
    assert set(found.record.labels) <= set(found.sources)
    assert set(found.vitals) <= set(found.sources)


def test_importing_capabilities_loads_neither_psutil_nor_pynvml():
    code = "import sys, shoal.capabilities; print(sorted({'psutil', 'pynvml'} & set(sys.modules)))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "[]"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems are read through psutil")
def test_linux_is_read_without_psutil():
    code = (
        "import sys; from shoal.capabilities.survey import detect, sample_vitals; detect(); sample_vitals();"
        "print('psutil' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "False"


def test_exception_in_a_probe_is_reported_as_a_warning(fake_machine, monkeypatch):
    def broken(probe):
        raise RuntimeError("bad day")

    monkeypatch.setattr(survey, "PROBES", {**survey.PROBES, "cpu": broken})
    machine = fake_machine({"/proc/meminfo": "MemTotal: 2048000 kB\nMemAvailable: 1024000 kB\n"})
    found = detect(machine.reader, machine.facades)
    assert found.record.get("ram_mb") == 2000
    assert any("bad day" in str(warning) for warning in found.warnings)


def test_hanging_probe_times_out_with_a_warning_and_is_not_started_again(fake_machine, monkeypatch):
    release = threading.Event()
    started = []

    def hangs(probe):
        started.append(1)
        release.wait(10)

    monkeypatch.setattr(survey, "PROBES", {"system": survey.PROBES["system"], "hanging-test": hangs})
    monkeypatch.setattr(survey, "SLOW_SECONDS", {"hanging-test": 0.05})
    machine = fake_machine({})
    try:
        first = detect(machine.reader, machine.facades)
        second = detect(machine.reader, machine.facades)
    finally:
        release.set()
    assert first.record.get("os") == second.record.get("os") == "linux"
    assert any("no answer within" in str(warning) for warning in first.warnings)
    assert any("still hangs" in str(warning) for warning in second.warnings)
    assert len(started) == 1


def test_hanging_nvml_sets_gpu_error_to_timeout(fake_machine, monkeypatch):
    release = threading.Event()

    class Hanging:
        def call(self, name, *arguments, version=None):
            release.wait(10)

    monkeypatch.setattr(nvidia, "NVML_SECONDS", 0.05)
    machine = fake_machine({})
    try:
        found = detect(machine.reader, attrs.evolve(machine.facades, nvml=Hanging()))
    finally:
        release.set()
    assert found.record.get("gpu_nvidia") is False
    assert found.record.get("gpu_error") == "nvml:timeout"


def test_sample_vitals_reports_current_memory_load_and_battery():
    found = sample_vitals()
    assert found["ram_available_mb"] > 0
    assert found["load1_centi"] >= 0
    assert type(found["battery"]) is bool


def test_repeated_sample_lists_no_directories_and_rereads_slow_sensors_only_periodically(fake_machine):
    from shoal.capabilities.probes.vitals.sampler import SLOW_SAMPLES, Sampler

    machine = fake_machine(
        {
            "/proc/meminfo": "MemTotal: 2048000 kB\nMemAvailable: 1024000 kB\n",
            "/proc/loadavg": "0.52 0.58 0.59 1/467 12345\n",
            "/proc/stat": "cpu  100 0 100 800 0 0 0 0 0 0\ncpu0 1 2 3\n",
            "/sys/class/thermal/thermal_zone0/temp": "43999\n",
            "/proc/pressure/memory": "some avg10=1.25 avg60=0.00 avg300=0.00 total=0\n",
            "/proc/self/cgroup": "0::/a/b\n",
            "/sys/fs/cgroup/a/memory.max": "524288000\n",
            "/sys/fs/cgroup/a/memory.current": "104857600\n",
        }
    )
    reads = []

    class Counting:
        def __getattr__(self, name):
            def ask(path):
                reads.append((name, path))
                return getattr(machine.reader, name)(path)

            return ask

    sampler = Sampler(Counting(), machine.facades)
    first = sampler.sample()
    assert first == {
        "ram_available_mb": 400,
        "load1_centi": 52,
        "thermal_max_celsius": 43,
        "psi_memory_some_avg10_centi": 125,
        "battery": False,
        "power_source": "ac",
    }
    reads.clear()
    assert sampler.sample() == first
    assert not any(name == "listdir" for name, _ in reads)
    assert len(reads) <= 6
    machine.reader._entries["/proc/stat"] = "cpu  150 0 150 900 0 0 0 0 0 0\n"
    for _ in range(SLOW_SAMPLES - 1):
        sampler.sample()
    sampler._thread.join()
    assert sampler.sample()["cpu_busy_permille"] == 500


def test_read_error_hit_by_several_probes_gives_one_warning(fake_machine):
    machine = fake_machine({"/proc/self/cgroup": {"errno": "EACCES"}})
    sources = [warning.source for warning in detect(machine.reader, machine.facades).warnings]
    assert sources.count("/proc/self/cgroup") == 1


def test_a_sensor_that_hangs_does_not_hold_up_a_sample(fake_machine):
    import time

    from shoal.capabilities.probes.vitals.sampler import Sampler

    release = threading.Event()
    machine = fake_machine(
        {"/sys/class/thermal/thermal_zone0/temp": "43000\n", "/proc/loadavg": "1.00 1.00 1.00 1/1 1\n"}
    )

    class Hanging:
        def __getattr__(self, name):
            def ask(path):
                if path.endswith("/temp"):
                    release.wait(10)
                return getattr(machine.reader, name)(path)

            return ask

    sampler = Sampler(Hanging(), machine.facades)
    started = time.monotonic()
    try:
        assert [sampler.sample()["load1_centi"] for _ in range(30)] == [100] * 30
    finally:
        release.set()
    assert time.monotonic() - started < 1
    sampler._thread.join()
    assert sampler.sample()["thermal_max_celsius"] == 43


def test_psutil_fallback_reports_memory_and_power_source():
    from shoal.capabilities.probes.access.other_systems import read_basic_facts

    found = read_basic_facts()
    assert found["ram_mb"] > 0
    assert type(found["battery"]) is bool
    assert found["power_source"] in ("ac", "battery")


@pytest.mark.parametrize(
    ("name", "own_seconds"),
    [
        ("tools", tools.SEARCH_SECONDS + tools.PROGRAM_SECONDS),
        ("nvidia", nvidia.MAX_NVML_SECONDS),
        ("probes.d", label_files.HOOK_SECONDS),
    ],
)
def test_probe_timeout_is_longer_than_the_probes_internal_timeouts(monkeypatch, name, own_seconds):
    """Otherwise one folder or hook that hangs would cost all labels of its probe."""
    timeouts = {}

    def run_probes(timed, *_machine):
        timeouts.update({probe: seconds for probe, (_, seconds) in timed.items()})
        return {}

    monkeypatch.setattr(survey, "run_probes", run_probes)
    detect()
    assert timeouts[name] > own_seconds

"""What a detection touches on the real machine."""

import pytest
from shoal.agent.config.settings import DetectConfig
from shoal.agent.node.hardware import detect_hardware
from shoal.capabilities.probes.access import http, programs
from shoal.capabilities.probes.access.nvml import SystemNvml


@pytest.fixture
def touched(monkeypatch):
    """Replaces the driver, programs and servers by ones that fail. Returns the kinds that were asked."""
    kinds = set()

    def failing(kind):
        def fail(*_arguments, **_keywords):
            kinds.add(kind)
            raise OSError(kind)

        return fail

    monkeypatch.setattr(SystemNvml, "call", failing("driver"))
    monkeypatch.setattr(programs, "run", failing("program"))
    monkeypatch.setattr(http, "get", failing("server"))
    return kinds


async def test_hardware_detection_on_a_real_node_opens_the_gpu_driver_and_runs_programs(touched):
    await detect_hardware(DetectConfig(labels_dir="", probes_dir=""))
    assert {"driver", "program"} <= touched


async def test_simulated_node_reads_label_files_without_probing_hardware(touched, tmp_path):
    (tmp_path / "rack").write_text("rack=7\n")
    (tmp_path / "rack").chmod(0o755)
    found = await detect_hardware(DetectConfig(enabled=False, labels_dir=str(tmp_path), probes_dir=str(tmp_path)))
    assert not touched
    assert set(found.record.labels) == {"arch", "os", "rack"}

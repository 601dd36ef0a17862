import subprocess
import sys

import pytest
import shoal.capabilities
from shoal.capabilities import survey


def test_package_exposes_detect_and_detection_from_the_survey_module():
    assert shoal.capabilities.detect is survey.detect
    assert shoal.capabilities.Detection is survey.Detection


def test_every_name_in_dunder_all_is_importable():
    for name in shoal.capabilities.__all__:
        assert getattr(shoal.capabilities, name) is not None


def test_unknown_package_attribute_raises_attribute_error():
    with pytest.raises(AttributeError, match="no attribute 'detects'"):
        _ = shoal.capabilities.detects


def test_importing_the_package_loads_no_probes_or_hardware_libraries():
    loaded = "import sys; from shoal.capabilities import NodeCapabilities, review; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", loaded], capture_output=True, text=True, check=True)
    modules = done.stdout.split()
    assert "shoal.capabilities.record.record" in modules
    assert not {"psutil", "pynvml", "shoal.capabilities.survey", "shoal.capabilities.probes"} & set(modules)

"""The parsers of detection accept any text: they return a value or nothing, and never raise."""

import runpy
from pathlib import Path

from hypothesis import example, given
from hypothesis import strategies as st
from shoal.capabilities.engines.commands import parse_engine_command
from shoal.capabilities.probes.access.findings import Findings, valid_name_or_none
from shoal.capabilities.probes.access.reader import parse_int, parse_range_list
from shoal.capabilities.probes.gpu.nvml_session import count_visible_devices
from shoal.capabilities.probes.gpu.pci import name_from_pci_ids, normalise_pci_address
from shoal.capabilities.probes.host.system import normalise_arch, parse_shell_variables
from shoal.capabilities.probes.software.label_files import parse_nfd_labels, parse_toml_labels
from shoal.capabilities.probes.software.ollama import parse_ollama_host
from shoal.capabilities.probes.software.openai_servers import model_names_in_command
from shoal.capabilities.probes.software.tools import VERSIONED_TOOLS, extract_version
from shoal.capabilities.probes.vitals.load_and_sensors import parse_load, parse_pressure_avg10
from shoal.capabilities.values.devices import model_slug
from shoal.capabilities.values.values import check_key, check_value

import_query = runpy.run_path(str(Path(__file__).parents[2] / "vectors" / "smi.py"))["import_query"]

# Text as a lenient decoder returns it, with lone surrogates. Characters that the formats use are more frequent.
TEXT = st.text(max_size=200) | st.text(alphabet="0123456789-,.:=#+\"'[]{}\n\t\0 /\\xGPUMIG\ud800", max_size=200)


@given(TEXT)
@example("9" * 5000)
@example("0-65535," * 100)
def test_int_and_range_list_parsers_return_a_valid_value_or_none_for_any_text(text):
    number = parse_int(text)
    assert number is None or type(number) is int
    found = parse_range_list(text)
    assert found is None or all(0 <= member < 65536 for member in found)


@given(TEXT)
def test_label_file_parsers_return_only_valid_keys_and_values_for_any_text(text):
    findings = Findings("fuzz")
    for labels in (parse_nfd_labels(text, "f", findings, 0.0), parse_toml_labels(text, "f", findings)):
        for key, value in labels.items():
            check_key(key)
            check_value(value)


@given(TEXT)
def test_detection_text_parsers_return_well_formed_values_for_any_text(text):
    assert parse_load(text) is None or parse_load(text) >= 0
    assert all(0 <= value <= 10_000 for value in parse_pressure_avg10(text).values())
    assert isinstance(parse_shell_variables(text), dict)
    assert normalise_arch(text)
    assert parse_ollama_host(text).startswith("http://")
    assert isinstance(normalise_pci_address(text), str)
    assert name_from_pci_ids(text, 0x1002, 0x744C) is None or text
    assert all(
        name in text for name in model_names_in_command(parse_engine_command(["llama-server", *text.split("\0")]))
    )
    slug = model_slug(text)
    assert slug == model_slug(slug)
    assert valid_name_or_none(text) is None or valid_name_or_none(valid_name_or_none(text)) == valid_name_or_none(text)
    for tool in VERSIONED_TOOLS:
        version = extract_version(text, tool.version_pattern)
        assert version is None or version[0].isdigit()


@given(TEXT, st.integers(0, 16), st.lists(st.none() | TEXT, max_size=4))
def test_visible_device_count_never_exceeds_the_entries_in_the_variable(text, count, ids):
    assert 0 <= count_visible_devices(text, count, ids) <= text.count(",") + 1


@given(TEXT)
def test_gpu_csv_import_gives_a_non_negative_gpu_count_for_any_text(text):
    findings = import_query(text)
    assert findings.labels["gpu_count"] >= 0

"""The parsers of detection accept any text: they return a value or nothing, and never raise."""

import runpy
from pathlib import Path

from hypothesis import example, given
from hypothesis import strategies as st
from shoal.capabilities.engines.commands import engine_command
from shoal.capabilities.probes.access.findings import Findings, readable
from shoal.capabilities.probes.access.reader import integer, members
from shoal.capabilities.probes.gpu.nvml_session import visible_count
from shoal.capabilities.probes.gpu.pci import listed_name, normal_address
from shoal.capabilities.probes.host.system import architecture, shell_fields
from shoal.capabilities.probes.software.label_files import feature_labels, toml_labels
from shoal.capabilities.probes.software.ollama import address_of
from shoal.capabilities.probes.software.openai_servers import command_names
from shoal.capabilities.probes.software.tools import TOOLS, version_in
from shoal.capabilities.probes.vitals.load_and_sensors import averages, parse_load
from shoal.capabilities.values.devices import model_slug
from shoal.capabilities.values.values import check_key, check_value

import_query = runpy.run_path(str(Path(__file__).parents[2] / "vectors" / "smi.py"))["import_query"]

# Text as a lenient decoder returns it, with lone surrogates. Characters that the formats use are more frequent.
TEXT = st.text(max_size=200) | st.text(alphabet="0123456789-,.:=#+\"'[]{}\n\t\0 /\\xGPUMIG\ud800", max_size=200)


@given(TEXT)
@example("9" * 5000)
@example("0-65535," * 100)
def test_numbers_and_lists(text):
    number = integer(text)
    assert number is None or type(number) is int
    found = members(text)
    assert found is None or all(0 <= member < 65536 for member in found)


@given(TEXT)
def test_labels_of_files_are_always_legal(text):
    findings = Findings("fuzz")
    for labels in (feature_labels(text, "f", findings, 0.0), toml_labels(text, "f", findings)):
        for key, value in labels.items():
            check_key(key)
            check_value(value)


@given(TEXT)
def test_texts(text):
    assert parse_load(text) is None or parse_load(text) >= 0
    assert all(0 <= value <= 10_000 for value in averages(text).values())
    assert isinstance(shell_fields(text), dict)
    assert architecture(text)
    assert address_of(text).startswith("http://")
    assert isinstance(normal_address(text), str)
    assert listed_name(text, 0x1002, 0x744C) is None or text
    assert all(name in text for name in command_names(engine_command(["llama-server", *text.split("\0")])))
    slug = model_slug(text)
    assert slug == model_slug(slug)
    assert readable(text) is None or readable(readable(text)) == readable(text)
    for tool in TOOLS:
        version = version_in(text, tool.version_pattern)
        assert version is None or version[0].isdigit()


@given(TEXT, st.integers(0, 16), st.lists(st.none() | TEXT, max_size=4))
def test_visible_devices_are_never_more_than_there_are_entries(text, count, ids):
    assert 0 <= visible_count(text, count, ids) <= text.count(",") + 1


@given(TEXT)
def test_imported_csv(text):
    findings = import_query(text)
    assert findings.labels["gpu_count"] >= 0

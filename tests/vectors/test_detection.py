"""The cases of detection.json: a machine from a public bug report, and what must be detected on it."""

import importlib.util
import json
from pathlib import Path

import pytest
from shoal.capabilities import parse_requirement
from shoal.capabilities.survey import detect

HERE = Path(__file__).parent
CASES = json.loads((HERE / "data" / "detection.json").read_text())
SMI_QUERY = "cmd:nvidia-smi --query-gpu="


def load(name):
    spec = importlib.util.spec_from_file_location(name, HERE / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


FakeMachine = load("machine").FakeMachine
import_query = load("smi").import_query


def facts_of(given):
    """Returns the record, and a map of all labels, vitals, engine facts and warnings."""
    imports = [key for key in given if key.startswith(SMI_QUERY)]
    if imports:
        columns = imports[0].removeprefix(SMI_QUERY).split()[0].split(",")
        findings = import_query(given[imports[0]], columns)
        return None, {**findings.labels, "detect_warnings": "\n".join(map(str, findings.warnings))}
    machine = FakeMachine(given)
    found = detect(machine.reader, machine.facades)
    warnings = "\n".join(map(str, found.warnings))
    return found.record, {**found.vitals, **found.engines, **found.record.labels, "detect_warnings": warnings}


def problem(wanted, actual):
    """Returns the difference between a fact and what the case expects, or None."""
    if isinstance(wanted, dict):
        if "contains" in wanted:
            good = isinstance(actual, str) and wanted["contains"] in actual
        else:
            good = type(actual) is int and wanted.get("min", actual) <= actual <= wanted.get("max", actual)
    else:
        good = type(wanted) is type(actual) and wanted == actual
    return None if good else f"wanted {wanted!r}, got {actual!r}"


@pytest.mark.parametrize("case", CASES, ids=[case["id"] for case in CASES])
def test_hardware_detection_gives_the_expected_facts_for_each_reported_machine(case):
    record, facts = facts_of(case["input"])
    problems = {}
    for key, wanted in case["expect"].items():
        if key.startswith("matches:"):
            actual = record.satisfies(parse_requirement(key.removeprefix("matches:")))
        else:
            actual = facts.get(key)
        if (found := problem(wanted, actual)) is not None:
            problems[key] = found
    assert problems == {}, f"{case['title']}: {case['why']}\n{facts['detect_warnings']}"


def test_the_vector_file_has_at_least_53_cases_with_unique_ids():
    assert len(CASES) >= 53
    assert len({case["id"] for case in CASES}) == len(CASES)


def test_nvidia_smi_csv_is_imported_as_gpu_labels_with_a_warning_for_a_broken_line():
    text = "name, memory.total [MiB], compute_cap\nNVIDIA L4, 23034 MiB, 8.9\nNVIDIA L4, 23034 MiB, 8.9\n\nbroken\n"
    findings = import_query(text, ["name", "memory.total", "compute_cap"])
    assert findings.labels["gpu_count"] == 2
    assert findings.labels["gpu_vram_mb"] == 23034
    assert findings.labels["gpu_compute_capability"] == 809
    assert len(findings.warnings) == 1

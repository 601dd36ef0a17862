"""Jobs on nodes with another processor, or with another home."""

import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs ELF programs and /proc")


def test_interpreter_built_for_another_architecture_is_tried_on_each_node_and_exits_with_126(lab, tmp_path):
    native = Path("/bin/sh").read_bytes()
    for name, content in {"vax": native[:18] + bytes([75, 0]) + native[20:], "script": b"#!./vax\necho ran"}.items():
        (tmp_path / name).write_bytes(content)
        (tmp_path / name).chmod(0o755)
    code, out, err = lab.run("--gpus", "2", "--cwd", str(tmp_path), "--", "./script")
    assert (code, out, err.count(b"the node is skipped")) == (126, b"", 2), err
    assert b"vax is not built for away" in err


def test_relative_cwd_is_resolved_against_the_callers_directory(lab):
    assert lab.run("--on", "away", "--cwd", "..", "pwd")[:2] == (0, bytes(lab.directory.parent) + b"\n")


def test_job_monitor_process_does_not_import_psutil(lab, node):
    code, libraries, _ = lab.run("--on", node, "--publish", "maps", "--", "sh", "-c", "sleep 0.3; cat /proc/$PPID/maps")
    assert (code, b"msgpack" in libraries, b"psutil" in libraries) == (0, True, False)

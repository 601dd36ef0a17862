import errno
import os
import sys
import time
import tracemalloc
import weakref

import pytest
from shoal.capabilities.probes.access.findings import WARNINGS_PER_PROBE, Findings
from shoal.capabilities.probes.access.machine import system_facades
from shoal.capabilities.probes.access.probe import ProbeRun
from shoal.capabilities.probes.access.reader import (
    CachedReader,
    SystemReader,
    first_lines,
    natural_sort_key,
    parse_int,
    parse_range_list,
)
from shoal.capabilities.probes.access.timed_calls import TimedCall, run_in_threads


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("0-3\n", {0, 1, 2, 3}), ("0,2,4-5\n", {0, 2, 4, 5}), ("\n", set()), ("", set()), ("7", {7}), ("0-0", {0}),
        (" 1 , 2 ", {1, 2}), ("3-1", None), ("a", None), ("1-", None), ("-1", None), ("0-99999999", None),
        ("0x1", None),
        ("0-65535", set(range(65536))), ("٣", None),
    ],
)  # fmt: skip
def test_parse_range_list_expands_ranges_and_returns_none_for_invalid_text(text, found):
    assert parse_range_list(text) == (frozenset(found) if found is not None else None)


def test_first_lines_allocates_no_strings_for_lines_past_the_limit():
    text = "ab\n" * 100_000
    tracemalloc.start()
    try:
        assert first_lines(text, 2) == ["ab", "ab"]
        assert tracemalloc.get_traced_memory()[1] < 2 * len(text)
    finally:
        tracemalloc.stop()


def test_only_a_newline_ends_a_line():
    """The kernel escapes newlines in the name of a mount, but not the other characters at which Python splits."""
    assert first_lines("/mnt/a\u2028b\x0cc ext4\n/ xfs", 9) == ["/mnt/a\u2028b\x0cc ext4", "/ xfs"]


@pytest.mark.parametrize(
    ("text", "number"),
    [("5\n", 5), ("-5", -5), (" +7 ", 7), ("", None), ("1_000", None), ("٣", None), ("1" * 21, None), ("0x10", None)],
)
def test_parse_int_accepts_only_plain_ascii_decimal_integers(text, number):
    assert parse_int(text) == number


def test_natural_sort_key_orders_cpu9_before_cpu10():
    assert sorted(["cpu10", "cpu9", "cpu1", "node"], key=natural_sort_key) == ["cpu1", "cpu9", "cpu10", "node"]


@pytest.mark.skipif(sys.platform == "win32", reason="POSIX files")
def test_system_reader_reads_files_and_links_does_not_block_on_fifos_and_rejects_oversized_files(tmp_path):
    reader = SystemReader()
    (tmp_path / "a").write_bytes(b"x\xff\n")
    (tmp_path / "l").symlink_to("a")
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "big").write_bytes(b"x" * (9 * 1024 * 1024))
    assert reader.read_text(f"{tmp_path}/a") == "x\ufffd\n"
    assert reader.readlink(f"{tmp_path}/l") == "a"
    assert sorted(reader.listdir(str(tmp_path))) == ["a", "big", "fifo", "l"]
    assert reader.exists(f"{tmp_path}/l")
    assert not reader.exists(f"{tmp_path}/none")
    assert reader.read_text(f"{tmp_path}/fifo") == ""
    with pytest.raises(OSError, match="larger than the limit") as failed:
        reader.read_text(f"{tmp_path}/big")
    assert failed.value.errno == errno.EFBIG


def test_cached_reader_reads_each_path_once_even_if_the_read_fails():
    asked = []

    class Once:
        def read_text(self, path):
            asked.append(path)
            if path == "/bad":
                raise OSError(errno.EIO, "x")
            return "text"

        listdir = readlink = exists = read_text

    reader = CachedReader(Once())
    for _ in range(2):
        assert reader.read_text("/good") == "text"
        with pytest.raises(OSError, match="x"):
            reader.read_text("/bad")
    assert asked == ["/good", "/bad"]


def test_cached_read_error_does_not_prevent_freeing_the_reader(tmp_path):
    reader = CachedReader(SystemReader())
    for _ in range(2):
        assert ProbeRun("test", reader, system_facades()).read_text(str(tmp_path / "absent")) is None
    alive = weakref.ref(reader)
    del reader
    assert alive() is None


def test_missing_file_gives_no_warning_but_a_read_error_gives_one_warning(fake_machine):
    machine = fake_machine(
        {"/bad": {"errno": "EIO"}, "/no": {"errno": "ENODEV"}, "/odd": {"errno": "EINVAL"}, "/text": "x"}
    )
    probe = ProbeRun("test", machine.reader, machine.facades)
    assert [probe.read_text(path) for path in ("/bad", "/no", "/none", "/text")] == [None, None, None, "x"]
    assert probe.read_text("/odd", quiet=(errno.EINVAL,)) is None
    assert probe.read_int("/text") is None
    assert [str(warning) for warning in probe.warnings] == [
        "test: /bad: EIO: Input/output error",
        "test: /text: expected a number, got 'x'",
    ]
    probe.read_text("/bad")
    assert len(probe.warnings) == 2


def test_path_with_a_nul_byte_gives_a_warning():
    probe = ProbeRun("test", SystemReader(), system_facades())
    assert probe.read_text("/a\0b") is None
    assert len(probe.warnings) == 1


def test_findings_cap_the_number_of_warnings_and_drop_invalid_label_values():
    findings = Findings("test")
    for number in range(100):
        findings.warn("x", number)
    assert len(findings.warnings) == WARNINGS_PER_PROBE
    other = Findings("test")
    for value in (None, "", "  ", 2**63, "x" * 257, "a\x00b", "\ud800"):
        other.set_label("key", value, "x")
    assert other.labels == {}
    other.set_label("key", "  a   b ", "x")
    assert other.labels == {"key": "a b"}


def test_run_in_threads_runs_calls_concurrently():
    started = time.monotonic()
    outcomes = run_in_threads({f"side {number}": TimedCall(lambda: time.sleep(0.1), 5) for number in range(8)})
    assert time.monotonic() - started < 0.6
    assert all(outcome.problem is None for outcome in outcomes.values())


def test_run_in_threads_reports_the_errno_of_a_failing_call():
    def fail():
        raise OSError(errno.EACCES, "x")

    outcome = run_in_threads({"failing": TimedCall(fail, 1)})["failing"]
    assert (outcome.result, outcome.error_number) == (None, errno.EACCES)
    assert "EACCES" in outcome.problem

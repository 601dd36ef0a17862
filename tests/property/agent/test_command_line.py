"""Any command line ends with a documented exit code and a message, never with a traceback."""

import io
import os

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from shoal.agent.cli import entry as cli
from shoal.agent.cli.command import command_of

# Commands that start processes, wait or compute for seconds when their arguments are valid.
BUSY = {"init", "run", "demo", "simulate", "detect", "wait"}
NAMES = [name for name in cli.COMMANDS if name not in BUSY]
CODES = {0, 1, 2, 3, 4, 5, 69, 75, 77, 78}


def as_argument(text):
    """Returns text as a process gets it. Arguments are bytes, so their only surrogates are those of invalid UTF-8."""
    return os.fsdecode(text.encode(errors="surrogatepass"))


def words_of(name):
    return command_of(name).parser(name).option_names()


OPTIONS = {name: [word for word in words_of(name) if word != "--socket"] for name in NAMES}
# Values with a special meaning to argparse or to shoal, and random text. Real arguments never contain a NUL.
VALUES = st.one_of(
    st.sampled_from(
        [
            "",
            "-",
            "--",
            "-1",
            "0",
            "1" * 5000,
            "9" * 25,
            "=",
            "x=",
            "=x",
            "x=1",
            "a=b=c",
            ":",
            ":2",
            "zone:2",
            "5:a",
            "-5:a",
            "1e400",
            "nan",
            "4GiB",
            "30s",
            "(a",
            "gpu[]*2",
            "json",
            "none.toml",
            ".",
            "\udcff",
            "é",
            "a\nb",
        ]
    ),
    st.text(st.characters(blacklist_characters="\0", blacklist_categories=()), max_size=12).map(as_argument),
)


@st.composite
def command_lines(draw):
    name = draw(st.sampled_from(NAMES))
    # As root, the commands would install and remove the service of the machine that runs the tests.
    line = [*name.split(), *(["--dry-run"] if name.startswith("system ") else [])]
    for _ in range(draw(st.integers(0, 5))):
        option, value = draw(st.sampled_from(OPTIONS[name])), draw(VALUES)
        line += draw(st.sampled_from([[option], [value], [f"{option}={value}"], [option, value]]))
    return line


@pytest.fixture
def here(tmp_path, monkeypatch):
    """Changes to a temporary directory, because `keys gen` writes files. No agent runs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOAL_API_SOCKET", str(tmp_path / "none.sock"))
    monkeypatch.setattr("sys.stdin", io.StringIO())


@settings(max_examples=400, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(line=command_lines())
def test_any_command_line_exits_with_a_documented_code_and_prints_a_message_on_failure(here, capsys, line):
    try:
        code = cli.main(line)
    except SystemExit as end:
        code = end.code
    out, err = capsys.readouterr()
    assert code in CODES
    assert out or err or code == 0, line

"""Every output that may contain text from other machines, users or programs, tested with the same hostile texts.

When you add such an output (a printer, a log format, a file, a page, a metric), add it to `PLACES`. Each place takes a
text and returns what it wrote. A line may contain only printable characters: no control characters, no additional line
breaks, and no marks that change the reading direction.
"""

import io
import json

import pytest
import shoal.agent.client.checked_client  # noqa: F401 - its base class must be the real client, which tests here replace
import structlog
from shoal.agent.cli import columns, output
from shoal.agent.cli.completer import find_completions
from shoal.agent.cli.output import add_caret_to_error, replace_unprintable
from shoal.agent.daemon import log_setup
from shoal.agent.errors import BadRequirement, ShoalError

TEXTS = [
    "$(touch${IFS}PWNED)",
    "`touch${IFS}PWNED`",
    'quote"; touch PWNED #',
    "-oProxyCommand=touch PWNED",
    "two words",
    "line\nbreak",
    "carriage\rreturn",
    "tab\tstop",
    "\x1b[31mred\x1b[0m",
    "\x1b]0;title\x07",
    "\x9b31m",
    "\u202egnp.exe",
    "line\u2028separator",
    "nul\0byte",
    "lone\udce9surrogate",
    "x" * 300,
    "",
]


def _row(text):
    return {
        "name": text,
        "node_id": "5" * 32,
        "labels": {"zone": text, "gpu_name": text, text: text},
        "state": text,
        "addr": text,
        "generation": 7,
        "incarnation": 1,
        "here": True,
        "schedulable": text,
        "weight": 100,
        "schedule_reason": text,
        "schedule_since_s": 5,
        "schedule_deadline_s": 9,
        "udp_broken": True,
        "error": text,
        "vitals": None,
        "vitals_age_ms": None,
    }


def _shown(write, capsys):
    write()
    taken = capsys.readouterr()
    return taken.out + taken.err


def _log(style, text, **more):
    stream = io.StringIO()
    before = structlog.get_config()
    try:
        log_setup.configure_logging("debug", style, stream=stream, environ={})
        structlog.get_logger("shoal.test").warning("node.name_conflict", name=text, **more)
    finally:
        structlog.configure(**before)
    return stream.getvalue()


def _journal(text):
    """Returns a journal entry: the message, and each field as `journalctl` shows it."""
    fields = {"event": "node.bad_name", "level": "warning", "name": text}
    (message, _, named), _ = log_setup._event_to_journal_arguments(
        None, "warning", log_setup._escape_control_characters(None, "warning", fields)
    )
    return "\n".join([message, *map(str, named.values())])


def _traceback(text):
    return _log("human", "x", exc_info=(ValueError, ValueError(text), None))


def _completed(text, monkeypatch=pytest.MonkeyPatch):
    class Client:
        def __init__(self, *_, **__):
            pass

        def __enter__(self):
            return self

        def __exit__(self, *_):
            pass

        def call(self, *_):
            return {"nodes": [_row(text)]}

    with monkeypatch.context() as patch:
        patch.setattr("shoal.agent.client.client.Client", Client)
        return "\n".join(find_completions(["show", ""])[1])


def _listed(text, capsys, keys):
    shown = [columns.parse_column_key(key, "--columns").table_column for key in keys]
    return _shown(lambda: output.write_table([_row(text)], shown), capsys)


PLACES = {
    "table": lambda text, capsys: _listed(text, capsys, columns.MEMBERS_COLUMN_KEYS),
    "wide table": lambda text, capsys: _listed(text, capsys, columns.WIDE_COLUMN_KEYS),
    "csv": lambda text, capsys: _shown(
        lambda: output.write_csv(
            [_row(text)], [(text, columns.COLUMNS[key].value) for key in columns.MEMBERS_COLUMN_KEYS]
        ),
        capsys,
    ),
    "label column": lambda text, capsys: _listed(text, capsys, (f"label:{text or 'zone'}",)),
    "pairs": lambda text, capsys: _shown(lambda: output.write_key_value_lines([(text, text)]), capsys),
    "json": lambda text, capsys: _shown(lambda: output.write_json(_row(text)), capsys),
    "names": lambda text, capsys: _shown(lambda: output.write_shell_safe_names([_row(text)]), capsys),
    "completion": lambda text, capsys: _completed(text),
    "error": lambda text, capsys: _shown(lambda: output.print_error(ShoalError(text, hint=text)), capsys),
    "caret": lambda text, capsys: add_caret_to_error(BadRequirement("wrong", column=2), text).message,
    "message": lambda text, capsys: replace_unprintable(text),
    "log for people": lambda text, capsys: _log("human", text),
    "log without the journal": lambda text, capsys: _log("auto", text),
    "log for the journal": lambda text, capsys: _journal(text),
    "log for programs": lambda text, capsys: _log("json", text),
    "traceback": lambda text, capsys: _traceback(text),
}
# Places whose output has one shell word on each line.
WORDS = ("names", "completion")


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("place", PLACES)
def test_no_text_can_control_the_terminal_or_add_a_line(place, text, capsys):
    written = PLACES[place](text, capsys)
    assert all(line.isprintable() for line in written.split("\n")), written
    lines = len(PLACES[place]("harmless", capsys).split("\n"))
    assert len(written.split("\n")) <= lines + (text.count("\n") if place in ("error", "traceback") else 0)
    if place in WORDS:
        assert all(word == "" or output.is_shell_safe_word(word) for word in written.split("\n"))


@pytest.mark.parametrize("text", TEXTS)
def test_hostile_text_round_trips_through_json_output(text, capsys):
    written = _shown(lambda: output.write_json({"name": text}), capsys)
    assert json.loads(written) == {"name": text}


def test_shell_unsafe_node_name_is_printed_as_the_node_id(capsys):
    assert (
        _shown(lambda: output.write_shell_safe_names([_row("$(id)"), _row("n1"), {"name": "-o"}]), capsys)
        == f"{'5' * 32}\nn1\n"
    )

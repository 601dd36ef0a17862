import errno
import io
import json
import re
from unittest.mock import Mock

import pytest
import structlog
from shoal.agent.daemon.log_setup import configure_embedded_logging, configure_logging
from shoal.agent.log import Log


@pytest.fixture(autouse=True)
def _as_before():
    before = structlog.get_config()
    yield
    structlog.configure(**before)


class Terminal(io.StringIO):
    def isatty(self):
        return True


class Full(io.StringIO):
    def write(self, text):
        raise OSError(28, "No space left on device")


def line(style, stream=None, *, level="info", environ=()):
    stream = stream or io.StringIO()
    configure_logging(level, style, stream=stream, environ=dict(environ))
    log = structlog.get_logger("shoal.test")
    log.debug("too.small")
    log.info("member.joined", node="n1", count=3)
    return stream.getvalue()


def test_json_format_writes_one_object_per_line():
    fields = json.loads(line("json"))
    assert list(fields) == ["timestamp", "level", "event", "node", "count"]
    assert (fields["event"], fields["node"], fields["count"], fields["level"]) == ("member.joined", "n1", 3, "info")


def test_exception_is_logged_without_its_traceback_if_formatting_that_needs_a_file_descriptor(monkeypatch):
    stream = io.StringIO()
    configure_logging("info", "json", stream=stream, environ={})
    with monkeypatch.context() as patch:
        patch.setattr("traceback.TracebackException", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
        try:
            int("x")
        except ValueError:
            Log("shoal.test").exception("api.failed")
    fields = json.loads(stream.getvalue())
    assert (fields["event"], fields["error"][:10]) == ("api.failed", "ValueError")


def test_auto_log_format_uses_colour_only_on_a_terminal():
    assert "member.joined" in line("auto")
    assert "\x1b[" not in line("auto")
    assert "\x1b[" in line("auto", Terminal())
    assert "\x1b[" not in line("auto", Terminal(), environ={"NO_COLOR": "1"}.items())


def test_messages_below_the_log_level_are_dropped():
    assert line("json", level="warning") == ""


def test_an_exception_is_one_json_line_too():
    stream = io.StringIO()
    configure_logging("info", "json", stream=stream)
    try:
        int("odd\nthing")
    except ValueError:
        structlog.get_logger().exception("call.failed")
    assert "ValueError: invalid" in json.loads(stream.getvalue())["exception"]


def test_a_log_stream_that_fails_does_not_stop_the_agent():
    line("json", Full())


def test_embedded_agent_logs_to_stderr_if_the_host_program_configured_no_logging(capsys):
    structlog.reset_defaults()
    log = Log("shoal.test")
    configure_embedded_logging("info", "json")
    log.info("agent.ready")
    out, err = capsys.readouterr()
    assert (out, json.loads(err)["event"]) == ("", "agent.ready")
    host = io.StringIO()
    configure_logging("info", "json", stream=host)
    log.info("agent.stopped")
    assert "agent.stopped" in host.getvalue()


def test_embedded_agent_keeps_the_logging_configuration_of_the_host_program():
    host = io.StringIO()
    configure_logging("warning", "json", stream=host)
    configure_embedded_logging("debug", "human")
    Log("shoal.test").warning("agent.isolated")
    assert "agent.isolated" in host.getvalue()


@pytest.mark.parametrize("level", ["debug", "info", "warning", "error"])
def test_text_with_and_without_colour_differs_only_in_the_colour(level):
    values = ["", "word", "two words", "a=b", "it's", '"', "a\tb\n", "é", 3, 0.5, None, True, [0, "a"], {"a": b"b"}]
    texts = []
    for stream in (io.StringIO(), Terminal()):
        configure_logging("debug", "human", stream=stream, environ={})
        getattr(structlog.get_logger(), level)("an.event", **{f"field{at}": each for at, each in enumerate(values)})
        texts.append(re.sub(r"\x1b\[\d+m", "", stream.getvalue()).partition("Z ")[2])
    assert texts[0] == texts[1]
    assert texts[0].startswith(f"[{level:<9}] an.event field0= field1=word field10=None")

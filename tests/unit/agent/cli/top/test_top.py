"""The screens and keys of `shoal top`, without a terminal."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from shoal.agent.cli.columns import COLUMNS
from shoal.agent.cli.top.frame import frame
from shoal.agent.cli.top.screen import keys
from shoal.agent.cli.top.state import BUSY, SORTS, USED, TopState


def row(name, *, state="alive", busy=0, free=500, load=0, note=100, **fields):
    vitals = {"cpu_busy_permille": busy, "ram_available_mb": free, "load1_centi": load}
    return {
        "name": name, "node_id": name * 4, "addr": "10.0.0.1:7931", "state": state, "since_ms": 5000,
        "vitals_age_ms": 900, "generation": 1, "here": name == "n1", "schedulable": "yes", "weight": note,
        "schedule_reason": None, "schedule_since_s": None, "schedule_deadline_s": None, "udp_broken": False,
        "error": None, "vitals": vitals, "labels": {"ram_mb": 1000, "cpu_count": 4, "gpu_name": "x" * 60}, **fields,
    }  # fmt: skip


@pytest.fixture
def state():
    state = TopState()
    state.status = {"name": "n1", "members": {"alive": 2, "suspect": 0, "dead": 1, "left": 0}}
    state.rows = [row("n1", busy=100), row("n2", busy=950, load=380), row("n3", state="dead", vitals=None)]
    return state


def shown(state, width=80, height=24):
    return [text for text, _ in frame(state, width, height, "12:00:00")]


def names(state, **size):
    lines = shown(state, **size)
    return [line[:2] for line in lines[3:] if line[:3] in ("n1 ", "n2 ", "n3 ")]


def test_a_picture_has_totals_members_events_and_keys(state):
    state.add_event("12:00:01  failed  n3")
    lines = shown(state)
    assert lines[0] == "shoal top  n1  12:00:00  2 alive, 1 dead"
    assert lines[1].startswith("8 CPUs, load 3.8  memory 2.0G, 1000M free  by cpu, highest first  3 shown")
    assert names(state) == ["n2", "n1", "n3"]
    assert lines[3].split()[:5] == ["n2", "alive", "5s", "95%", "3.80"]
    assert lines[5].split()[:5] == ["n3", "dead", "5s", "-", "-"]
    assert "EVENTS" in lines
    assert "12:00:01  failed  n3" in lines
    assert lines[-1].startswith("q quit")
    assert len(lines) == 24


@given(st.integers(1, 200), st.integers(1, 60), st.integers(0, 300), st.text(max_size=300), st.booleans())
def test_every_picture_fits_its_terminal(width, height, count, text, shows_help):
    state = TopState(wanted=text)
    state.rows = [row(f"{text}{number}", error=text, addr=text) for number in range(count)]
    state.problem = text
    state.shows_help = shows_help
    state.events = [text] * 30
    lines = shown(state, width, height)
    assert len(lines) == height
    assert all(len(line) <= width for line in lines)
    assert all(line.isprintable() for line in lines)


def test_a_narrow_terminal_keeps_what_matters(state):
    assert shown(state, 40)[2].split()[:3] == ["NAME", "STATE", "CPU"]
    assert "ADDRESS" in shown(state, 200)[2]


def test_keys_sort_turn_round_scroll_and_end(state):
    assert state.press("s")
    assert state.sort is USED
    state.press("S")
    state.press("r")
    assert (state.sort is BUSY, state.reverse) == (True, False)
    assert names(state)[:2] == ["n1", "n2"]
    for _ in SORTS:
        state.press("s")
    assert state.sort is BUSY
    state.press("end")
    assert state.offset == 2
    state.press("up")
    state.press("page-up")
    assert state.offset == 0
    state.press("p")
    assert "PAUSED" in shown(state)[0]
    state.press("?")
    assert any("reverse the order" in line for line in shown(state))
    assert not state.press("q")
    assert TopState(COLUMNS["name"]).press("eof") is False


def test_a_filter_is_typed_taken_and_given_up(state):
    for key in ("/", *"gpuq", "backspace", "enter"):
        assert state.press(key)
    assert (state.wanted, state.typing) == ("gpu", None)
    for key in ("/", "clear", *"x=1", "escape"):
        state.press(key)
    assert state.wanted == "gpu"
    state.press("/")
    assert shown(state)[-1] == "filter: gpu_"
    state.press("enter")
    state.press("escape")
    assert state.wanted == ""


@pytest.mark.parametrize(
    ("sent", "read"),
    [
        ("q", ["q"]),
        ("\x1b[A\x1b[5~\x1bOB", ["up", "page-up", "down"]),
        ("\x1b", ["escape"]),
        ("\x1b[1;5Cx", ["x"]),
        ("ab\r\x7f\x15\x04", ["a", "b", "enter", "backspace", "clear", "eof"]),
        ("\x00\x07é", ["é"]),
        ("\x1b[", []),
        ("\x1bq", ["escape", "q"]),
    ],
)
def test_what_a_terminal_sends_becomes_keys(sent, read):
    assert list(keys(sent)) == read


@given(st.text(alphabet="\x1b[O;~0A\rq\x00é", max_size=30))
def test_no_input_is_a_fault(sent):
    state = TopState()
    for key in keys(sent):
        state.press(key)

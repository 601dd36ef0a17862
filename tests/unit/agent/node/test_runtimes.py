import contextlib

import attrs
import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from shoal.agent.errors import Refused
from shoal.agent.node.runtime_section import RuntimesPayload
from shoal.agent.node.runtimes import MAX_RUNTIMES, Runtimes
from shoal.agent.node.sections import PayloadError
from shoal.placement.nodes.runtimes import Runtime

RAY = Runtime(name="ray", instance="1", handle="10.0.0.7:6379", roles=("worker",), actors=("A", "B"), slots=4)


@pytest.fixture
def told():
    return []


@pytest.fixture
def runtimes(told):
    return Runtimes(lambda payload: told.append(RuntimesPayload.decode(payload).runtimes))


def test_a_runtime_is_shown_while_it_is_held(runtimes, told):
    with runtimes.published(RAY):
        (shown,) = runtimes.current
        assert (attrs.evolve(shown, started=None), told) == (RAY, [(shown,)])
    assert (runtimes.current, told) == ((), [(shown,), ()])


def test_one_instance_is_published_once_and_all_fit_the_section(runtimes, told):
    with runtimes.published(RAY):
        with pytest.raises(Refused, match="ray/1 is already published"), runtimes.published(RAY):
            pass
        many = Runtime(name="big", instance="1", handle="x", actors=tuple(f"{n:060}" for n in range(256)))
        with pytest.raises(Refused, match="the limit is"), runtimes.published(many):
            pass
        assert len(told) == 1


def test_a_node_has_so_many_and_no_more(runtimes):
    with contextlib.ExitStack() as held:
        for number in range(MAX_RUNTIMES):
            held.enter_context(runtimes.published(Runtime(name="r", instance=str(number), handle="h")))
        with pytest.raises(Refused, match="at most"), runtimes.published(RAY):
            pass


@pytest.mark.parametrize("actors", [(), tuple(f"{n:060}" for n in range(20))])
def test_one_user_cannot_block_the_runtimes_of_others(runtimes, actors):
    """Neither by the number of runtimes nor by their size."""
    with contextlib.ExitStack() as held:
        for number in range(MAX_RUNTIMES):
            with contextlib.suppress(Refused):
                runtime = Runtime(name="r", instance=str(number), handle="h", actors=actors)
                held.enter_context(runtimes.published(runtime, 1001))
        with runtimes.published(RAY, 1002):
            assert runtimes.current[-1].name == "ray"


def test_rows_that_make_no_sense_are_left_out():
    good = ["ray", "1", "h", [], ["A"], {"zone": "a"}, None, "ann", None, 7, False, "of a later version"]
    bad = [
        7, [], ["ray"], ["bad name!", "1", "h", [], [], {}, None], ["ray", "1", "\x1b[31m", [], [], {}, None],
        ["ray", "1", "h", "roles", [], {}, None], ["ray", "1", "h", [], [], {"": 1}, None],
        ["ray", "1", "h", [], [], {}, -1], ["ray", "1", "h", [], [], {"a": 1.5}, None],
        ["ray", "1", "h", [7], [], {}, None],
    ]  # fmt: skip
    (found,) = RuntimesPayload.decode(msgpack.packb([[good, *bad]])).runtimes
    assert (found.name, found.actors, dict(found.labels), found.slots) == ("ray", ("A",), {"zone": "a"}, None)
    with pytest.raises(PayloadError):
        RuntimesPayload.decode(msgpack.packb([7]))


@given(st.recursive(st.none() | st.integers(-5, 5) | st.text(max_size=3) | st.binary(max_size=3),
                    lambda inner: st.lists(inner, max_size=8) | st.dictionaries(st.text(max_size=2), inner, max_size=2),
                    max_leaves=20))  # fmt: skip
def test_any_section_decodes_or_says_why(value):
    with contextlib.suppress(PayloadError):
        RuntimesPayload.decode(msgpack.packb(value))

"""A common first guess in Python gets an error that names the right way."""

import contextlib
import sys
import traceback
import warnings

import pytest
import shoal
from shoal.agent.client import guesses


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        (lambda: shoal.Client().nodes(), r"members\(\) lists"),
        (lambda: shoal.aio.Client().nodes(), r"members\(\) lists"),
        (lambda: shoal.Client().submit(["true"]), "from shoal import submit"),
        (lambda: shoal.Client().leader(), "use supervise"),
        (lambda: shoal.Client().subscribe(print), r"watch\("),
        (lambda: shoal.Client().owner("k"), "key="),
        (lambda: shoal.Agent, "AgentProcess"),
        (lambda: shoal.AsyncClient, "shoal.aio.Client"),
        (lambda: shoal.Client().reserve(cpus=1).node, r"write: with client.reserve\("),
        (lambda: shoal.aio.Client().hold("c").node, r"write: async with client.hold\("),
        (lambda: shoal.Client().nonsense, "^'Client' object has no attribute 'nonsense'$"),
    ],
)
def test_guess_gets_advice(guess, advice):
    with pytest.raises(AttributeError, match=advice):
        guess()


@pytest.mark.parametrize(
    ("package", "name", "advice"),
    [
        ("shoal", "AsyncClient", "aio.Client"),
        ("shoal.agent", "AsyncClient", "aio.Client"),
        ("shoal", "AgentProcess", "from shoal.agent import AgentProcess"),
        ("shoal", "nonsense", r"^cannot import name 'nonsense' from 'shoal' \("),
    ],
)
def test_guessed_import_gets_advice_and_hasattr_still_answers(package, name, advice):
    with pytest.raises(ImportError, match=advice):
        exec(f"from {package} import {name}")
    assert not hasattr(sys.modules[package], name)


def test_common_names_can_be_imported_from_the_top_package():
    from shoal import NotReserved, ShoalError, submit

    assert (NotReserved, ShoalError, submit) == (shoal.agent.NotReserved, shoal.agent.ShoalError, shoal.agent.submit)


def test_leader_does_not_suggest_the_method_that_stops_the_agent():
    with pytest.raises(AttributeError) as raised:
        shoal.Client().leader()
    assert "leave" not in "".join(traceback.format_exception_only(raised.value))


def test_labels_as_keywords_of_a_requirement_lead_to_the_builder():
    with pytest.raises(TypeError, match=r"write PlacementRequirement\(\)\.equals\('zone', 'a'\)$"):
        shoal.PlacementRequirement(zone="a")


@pytest.mark.parametrize("use", [bool, list, lambda block: block[0]])
@pytest.mark.parametrize("client", [shoal.Client, shoal.aio.Client])
def test_reservation_that_is_used_without_a_block_is_an_error(client, use):
    with pytest.raises(TypeError, match=r"with client.reserve\("):
        use(client().reserve(gpus=8))


def test_reservation_that_is_dropped_without_a_block_is_a_warning():
    with pytest.warns(RuntimeWarning, match=r"never entered.*write: with client.reserve\("):
        shoal.Client().reserve(gpus=8)


def test_block_that_is_entered_or_decorates_a_function_gives_no_warning():
    @guesses.contextmanager
    def block():
        yield 1

    with warnings.catch_warnings(record=True, action="always") as caught:
        with block() as first, contextlib.ExitStack() as stack:
            assert first == stack.enter_context(block()) == block()(lambda: 1)()
        with pytest.raises(TypeError):
            block("surplus")
    assert caught == []

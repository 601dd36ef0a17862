"""A method of an attrs class behaves the same when it is compiled at its first use."""

import copy
import inspect

import attr._make
import attrs
import pytest
from shoal.agent.daemon.lazy_methods import defer_methods


@pytest.fixture(autouse=True)
def restored(monkeypatch):
    """Starts from the unchanged attrs, also if another test has built the parser of `shoal run`."""
    monkeypatch.setattr(attr._make, "_compile_and_eval", inspect.unwrap(attr._make._compile_and_eval))


def compiled(cls):
    return {name for name in ("__init__", "__repr__", "__eq__", "__hash__") if inspect.isfunction(vars(cls).get(name))}


def make_disk(**options):
    @attrs.frozen(**options)
    class Disk:
        size: int = attrs.field(converter=int, validator=attrs.validators.gt(0))
        tags: tuple = attrs.field(factory=tuple, kw_only=True)

    return Disk


def test_only_the_used_methods_are_compiled():
    defer_methods()
    disk = make_disk()
    assert compiled(disk) == set()
    assert disk(1) != disk(2)
    assert compiled(disk) == {"__init__", "__eq__"}


@pytest.mark.parametrize("options", [{}, {"slots": False}, {"cache_hash": True}, {"order": True}])
def test_a_class_behaves_as_without_deferral(options):
    def behaviour(disk):
        with pytest.raises(TypeError) as missing:
            disk()
        with pytest.raises(ValueError, match="size"):
            disk(0)
        changed = attrs.evolve(disk("3"), tags=("ssd",))
        return str(missing.value), repr(changed), hash(changed), copy.copy(changed) == changed

    expected = behaviour(make_disk(**options))
    defer_methods()
    assert behaviour(make_disk(**options)) == expected


def test_a_first_use_through_a_subclass_keeps_the_override():
    defer_methods()
    disk = make_disk()

    class Mirror(disk):
        def __init__(self, size):
            super().__init__(size // 2)

    assert [Mirror(8).size, Mirror(8).size, disk(8).size] == [4, 4, 8]


def test_a_second_call_does_not_wrap_again():
    original = attr._make._compile_and_eval
    defer_methods()
    defer_methods()
    assert attr._make._compile_and_eval.__wrapped__ is original


def test_a_version_of_attrs_that_needs_real_functions_is_left_alone(monkeypatch):
    monkeypatch.setattr(attr._make._ClassBuilder, "_add_method_dunders_unsafe", lambda _, made: made.__code__ and made)
    defer_methods()
    assert len(compiled(make_disk())) == 4


def test_a_version_of_attrs_without_the_function_is_left_alone(monkeypatch):
    monkeypatch.delattr(attr._make, "_compile_and_eval")
    defer_methods()
    assert not hasattr(attr._make, "_compile_and_eval")

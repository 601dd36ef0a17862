"""Converts tasks, options and policies to the plain maps that `requests` parses, so that clients can send them.

A field that the maps cannot express raises `UnsendableField`. If the field were silently dropped, work could be placed
where it must not go.
"""

from __future__ import annotations

from collections.abc import Container

import attrs

from ...capabilities.values.checks import as_check, check_str_keyed_map, fields
from ..models.model import Model
from ..request.errors import PlacementError
from ..request.infer_task import Inference, infer_requirements
from ..request.options import NO_OPTIONS, AntiAffinity, Options, Preference, Spread
from ..request.policy import Policy, RankPolicy
from ..request.task import Task
from ..resources.demand import Demand
from .demands import DEMAND_FIELDS, demand_to_map, task_with_amounts
from .model_fields import model_from_plain, model_to_map
from .requests import options_from_map, task_from_map

_DEFAULT_TASK = Task()
_TASK_FIELDS = frozenset((*task_from_map.schema["properties"], "demand"))
_DEMAND_CHECK = fields({name: check for name, (_, check) in DEMAND_FIELDS.items()})
# Maps a rank policy's `band_mb` (the step in which memory is compared) to the name of the preset with that step. A
# client sends that name, plus the switches to turn off. It cannot turn switches on, so these presets have all on that
# their step allows.
_RANK_NAME_BY_BAND = {RankPolicy.exact.band_mb: "exact", RankPolicy.need.band_mb: "need"}


class UnsendableField(PlacementError):
    """The field at `path` has a value that no map can express."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path = path


def argument_to_map(name: str, value: object) -> dict[str, object] | None:
    """Returns the map for the argument `task`, `options` or `policy`; None if the value is of another kind."""
    if name == "task" and isinstance(value, Inference):
        return _task_to_map(task_without_guesses(value))
    if name == "task" and isinstance(value, Task):
        return _task_to_map(value) | {"infer": False}
    if name == "options" and isinstance(value, Options):
        return _options_to_map(value)
    if name == "policy" and isinstance(value, Policy):
        return _policy_to_map(value)
    return None


def option_to_map(value: object) -> object:
    """Returns the map for the value of one option, such as a `Spread`. Any other value stays as it is."""
    if isinstance(value, (AntiAffinity, Preference, Spread)):
        return attrs.asdict(value, recurse=False)
    return value


def task_without_guesses(inference: Inference) -> Task:
    """Returns the task of an `infer_requirements` result, without the needs that were guessed from keywords.

    Only the description and the fields that the caller changed remain. An agent would mistake the guesses for explicit
    needs, and can infer more from the description itself, such as the size of a model.
    """
    task = inference.task
    guessed = infer_requirements(task.description).task
    stated: dict[str, object] = {"description": task.description}
    if guessed.workload_class != task.workload_class:  # the caller's classifier has chosen another workload class
        guessed = infer_requirements(task.description, lambda _: task.workload_class).task
        stated["workload_class"] = task.workload_class
    return attrs.evolve(_DEFAULT_TASK, **stated | _changed_fields(task, guessed))


@as_check({"type": "object"})
def task_and_demand_from_map(value: object, path: str) -> Task:
    """Parses a task from a map that may also have the key `demand` (amounts of resources).

    An agent's reply to a placement describes its task in this form.
    """
    given = dict(check_str_keyed_map(value, path))
    amounts = _DEMAND_CHECK(given.pop("demand", None) or {}, f"{path}.demand")
    return task_with_amounts(task_from_map(given, path), amounts)


def _changed_fields(value: object, default: attrs.AttrsInstance) -> dict[str, object]:
    """Returns the fields of `value` that differ from those of `default`. Fields that a subclass adds are ignored."""
    names = attrs.fields_dict(type(default))
    return {name: getattr(value, name) for name in names if getattr(value, name) != getattr(default, name)}


def _changed_fields_or_raise_if_unsendable(
    value: object, default: attrs.AttrsInstance, known: Container[str], path: str
) -> dict[str, object]:
    """Returns the fields that differ from `default`. Raises `UnsendableField` if one of them is not in `known`."""
    changed = _changed_fields(value, default)
    for name in changed:
        if name not in known:
            raise UnsendableField(f"{path}.{name}")
    return changed


def _task_to_map(task: Task) -> dict[str, object]:
    sent = _changed_fields_or_raise_if_unsendable(task, _DEFAULT_TASK, _TASK_FIELDS, "task")
    # Convert the model and the demand only if they have the expected types. The agent validates any other value.
    if isinstance(task.model, Model):
        sent["model"] = _sendable_model_map(task.model, task.context_tokens)
    if isinstance(task.demand, Demand):
        sent["demand"] = _sendable_demand_map(task.demand)
    return sent


def _sendable_model_map(model: Model, context: int) -> dict[str, object]:
    """Returns the map of a model. Raises `UnsendableField` if parsing the map would not give the same model back."""
    sent = model_to_map(model)
    received: Model = attrs.evolve(model_from_plain(sent, "task.model"), context=context)
    _changed_fields_or_raise_if_unsendable(model, received, (), "task.model")
    return sent


def _sendable_demand_map(demand: Demand) -> dict[str, object]:
    for name in ("named_gpus", "whole_cores", "whole_node"):
        if getattr(demand, name):
            raise UnsendableField(f"task.demand.{name}")
    sent = demand_to_map(demand)
    if demand.gpu_memory_shown:
        sent["gpu_memory"] = demand.gpu_memory_shown
    return sent


def _options_to_map(options: Options) -> dict[str, object]:
    sent = _changed_fields_or_raise_if_unsendable(options, NO_OPTIONS, options_from_map.schema["properties"], "options")
    if options.spread is not None:
        sent["spread"] = option_to_map(options.spread)
    if options.anti_affinity is not None:
        sent["anti_affinity"] = option_to_map(options.anti_affinity)
    if options.prefer:
        sent["prefer"] = [option_to_map(preference) for preference in options.prefer]
    return sent


def _policy_to_map(policy: Policy) -> dict[str, object]:
    """Returns the map of a policy: the name of a preset, and the switches that the policy has turned off."""
    rank = _RANK_NAME_BY_BAND.get(policy.rank.band_mb)
    if rank is None or (rank == "exact" and policy.rank.by_score):
        raise UnsendableField("policy.rank.band_mb")
    usual = Policy.contract if rank == "exact" else Policy.agent
    changed = _changed_fields(policy.filter, usual.filter) | _changed_fields(policy.score, usual.score)
    changed |= _changed_fields(policy.rank, usual.rank)
    return {"rank": rank, "without": [name for name, is_on in changed.items() if not is_on]}

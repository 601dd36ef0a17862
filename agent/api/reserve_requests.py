"""Checks the arguments of the API calls `reserve` and `place_claim`, and converts them to a `ReserveRequest`."""

from __future__ import annotations

import math
from functools import partial

import attrs

from ...capabilities.requirement.requirement import PlacementRequirement
from ...placement.claims.fallbacks import change_task_and_fallbacks, fallback_tasks
from ...placement.claims.shape import GroupShape
from ...placement.claims.strategies import Strategy
from ...placement.index.gpu_owners import extend_task_to_gpu_owners, node_to_ask_for_task, requirement_for_gpu_owner
from ...placement.index.preselect import mask_with_time_limit
from ...placement.index.view import View
from ...placement.models.waking import Waking
from ...placement.nodes.node_record import NodeRecord
from ...placement.nodes.only_for import with_only_for_opt_in
from ...placement.placing import (
    resolve_names_in_description,
    with_graphics_avoidance_decided,
    with_min_compute_required,
)
from ...placement.request.options import Options, Pick
from ...placement.request.task import Task, user_name_for_uid
from ...placement.resources.demand import Demand
from ...placement.wire.demands import task_with_amounts
from ..errors import BadArgument
from ..protocol.claim_terms import ID_BYTES, select_claim_options_for_call
from ..protocol.work_traits import WorkTraits
from ..queries.arguments import bad_argument_error
from ..queries.demand_arguments import check_named_resources_exist
from ..queries.node_maps import find_node, resolve_node_names_in_options
from ..queries.place import default_to_bin_packing
from ..queries.task_arguments import (
    check_task_description,
    parse_requirement_and_selector,
)
from ..queries.unclear_requests import check_pick
from ..reserving.request import ReserveRequest
from .claim_arguments import (
    check_preemptible,
    demand_from_claim_arguments,
    with_whole_flags,
    with_work_traits,
)
from .registry import Request

# Memory headroom that the call `place_claim` adds for a task that requests no specific amount. A task that needs at
# least 4096 MiB free then gets a claim for 5120 MiB.
_MEMORY_MARGIN_MB = 1024


def check_new_reservation(request: Request) -> None:
    """Refuses a `reserve` call that is unclear, or that has a condition which would not be obeyed.

    A request that has already waited was accepted earlier. It must not fail because a label or the release has changed.
    """
    arguments = request.arguments
    if arguments["waited_s"]:
        return
    if arguments["task"] is not None:
        _check_description_of_reservation(request)
    # A job queue asks only for jobs that its dry run (`check`) has accepted.
    if WorkTraits.from_arguments(arguments).is_submitted_job and not arguments.get("check"):
        return
    _check_strategy_obeys_anti_affinity(request)
    if not arguments["skip_unclear"]:
        _check_requirement_of_reservation(request)


def _check_strategy_obeys_anti_affinity(request: Request) -> None:
    """Raises BadArgument if the copies must be both on one node and apart."""
    arguments = request.arguments
    apart = arguments["options"].options.anti_affinity
    is_on_one_node = arguments["copies"] > 1 and Strategy(arguments["strategy"]) is Strategy.STRICT_PACK
    # With `apart_from`, the rule only keeps the group away from other nodes.
    if is_on_one_node and apart is not None and not apart.apart_from:
        raise bad_argument_error(
            "strategy",
            f"strict_pack puts all copies on one node, but the anti-affinity allows only one for each {apart.label}",
            "to keep the copies together, leave out the anti-affinity; to keep them apart, use the strategy pack",
        )


def _check_requirement_of_reservation(request: Request) -> None:
    """Raises BadRequirement if the requirement that the caller wrote is unclear."""
    arguments, view = request.arguments, request.agent.membership_view
    requirement = parse_requirement_and_selector(arguments["requirement"])
    if arguments["task"] is not None and arguments["task"].requirement is not None:
        requirement = arguments["task"].requirement.with_terms(*requirement.constraints)
    node = None if arguments["node"] is None else find_node(view, arguments["node"])
    check_pick(view, requirement, request.agent.now(), arguments["options"].options, node)


def _check_description_of_reservation(request: Request) -> None:
    """Raises BadArgument if the task's description has a condition that the other arguments do not restate."""
    arguments, view = request.arguments, request.agent.view
    task = _merge_arguments_into_task(request, view)
    if arguments["node"] is not None:
        node_id = find_node(view, arguments["node"]).node_id
        task = attrs.evolve(task, requirement=(task.requirement or PlacementRequirement()).equals("node.id", node_id))
    check_task_description(task, attrs.evolve(arguments["options"].options, count=arguments["copies"]), view)


def build_reserve_request(request: Request) -> ReserveRequest:
    """Validates the arguments of `reserve`, and converts them to a request for the claim coordinator."""
    arguments = request.arguments
    view = request.agent.view
    check_preemptible(arguments)
    task = _merge_arguments_into_task(request, view)
    parsed_task = task.as_read()
    _validate_demand_and_claim_id(request, parsed_task)

    options = _build_placement_options(request, task)
    # If a machine runs several agents, only one of them grants each GPU. Rewrite the task's node filter so that it
    # matches that agent.
    if arguments["node"] is None:
        named_node = None
        considered = view.index.present
        adjust_task = partial(extend_task_to_gpu_owners, view, now=request.agent.now())
        task, options = change_task_and_fallbacks(task, options, adjust_task)
    else:
        # The caller named a node, so allow no other machine.
        node = find_node(view, arguments["node"])
        granting_node = node_to_ask_for_task(view, node, task)
        named_node = arguments["node"], granting_node.node_id
        pin_task = partial(_pin_task_to_node, node, granting_node, request.agent.now())
        task, options = change_task_and_fallbacks(task, options, pin_task)
        considered = view.index.mask_of_node_ids([granting_node.node_id])
    return ReserveRequest(
        claim_id=arguments["claim_id"],
        caller=request.caller,
        task=_restrict_task_to_usable_gpus(request, task, options),
        fallbacks_avoid_graphics=_decide_if_fallbacks_avoid_integrated_gpus(request, task, options),
        options=options,
        policy=arguments["policy"],
        terms=select_claim_options_for_call("claim", arguments),
        default_memory_mb=parsed_task.min_free_ram_mb,
        shape=GroupShape.of(arguments["copies"], Strategy(arguments["strategy"]), options),
        named_node=named_node,
        since_round=request.api.coordinator.node_client.refresher.rounds_begun,
        exceeded_max_times=_exceeded_max_times(view, considered, options.time_s or 0),
    )


def _validate_demand_and_claim_id(request: Request, parsed_task: Task) -> None:
    """Raises BadArgument if a reservation asks for no resources, or if the ids of its claims would be too long."""
    arguments = request.arguments
    if not (parsed_task.demand or parsed_task.min_free_ram_mb or parsed_task.model):
        hint = "ask for cpus, memory, gpus, gpu_memory or resources, or name a model"
        raise BadArgument("the request asks for nothing", hint=hint, path="cpus")
    # A gang request with the id "train" gets claims with ids such as "train.3". These longer ids must also fit the
    # length limit.
    if len(arguments["claim_id"]) + len(f".{arguments['copies']}") > ID_BYTES and arguments["copies"] > 1:
        raise bad_argument_error("claim_id", f"with the number of a copy, the id has more than {ID_BYTES} characters")


def _merge_arguments_into_task(request: Request, view: View) -> Task:
    """Returns one `Task` that describes everything that a `reserve` call asks for.

    A client can state its needs inside the argument `task`, or in separate arguments such as `gpus` and `requirement`.
    This function combines the two.
    """
    arguments = request.arguments
    task = resolve_names_in_description(view, task_with_amounts(arguments["task"] or Task(), arguments))
    requirement = parse_requirement_and_selector(arguments["requirement"])
    demand = with_whole_flags(task.demand or Demand(), arguments)
    if task.requirement is not None:
        requirement = task.requirement.with_terms(*requirement.constraints)
    if task.memory_request_mb and not demand.memory_mb:
        demand = attrs.evolve(demand, memory_mb=task.memory_request_mb)
    user = user_name_for_uid(request.caller.uid)
    task = attrs.evolve(task, user=user, requirement=requirement, demand=demand or None, memory_request_mb=0)
    # An idle timeout marks a scale-to-zero worker, and several such workers can share a GPU. Pass the worker's sharing
    # preferences to the scheduler, unless the worker asks for a specific number of GPUs.
    if arguments.get("idle_limit_s") and not demand.gpu_count:
        task = attrs.evolve(task, waking=Waking(arguments["takes_turns"], arguments["alone"]))
    return task


def _pin_task_to_node(named_node: NodeRecord, granting_node: NodeRecord, now: float, task: Task) -> Task:
    """Returns the task with its node filter narrowed, so that only `granting_node` matches.

    `named_node` is the node that the user asked for. It is normally the same node. They differ if one machine runs two
    agents, and the other agent grants the GPUs.
    """
    requirement = requirement_for_gpu_owner(task.requirement or PlacementRequirement(), named_node, granting_node, now)
    return attrs.evolve(
        task, requirement=with_only_for_opt_in(granting_node, requirement).equals("node.id", granting_node.node_id)
    )


def _exceeded_max_times(view: View, mask: int, time_s: float) -> frozenset[int]:
    """Returns the time limits below `time_s` that the nodes of the bitset `mask` have."""
    limited = view.index.indexed_nodes.items_in_mask(mask_with_time_limit(view.index, mask))
    return frozenset(node.record.max_time_s for node in limited if node.record.max_time_s < time_s)


def build_place_claim_request(request: Request) -> ReserveRequest:
    """Validates the arguments of the API call `place_claim`, and converts them to a request for the scheduler."""
    arguments = request.arguments
    demand = demand_from_claim_arguments(arguments)
    task = _set_task_user_and_resolve_names(request, arguments["task"])
    check_named_resources_exist(demand, request.agent.view)
    check_pick(request.agent.view, task.requirement, request.agent.now(), arguments["options"].options)
    # Apply the amounts of 0, such as `gpus=0`, which take an amount out of the description.
    task = task_with_amounts(task, {name: 0 for name in ("cpus", "gpus") if arguments[name] == 0})
    if demand:
        # The task gets only the amounts. Any specific GPUs that the caller has listed are passed separately below.
        task = attrs.evolve(task, demand=attrs.evolve(demand, named_gpus=()))
    options = _build_placement_options(request, task)
    check_task_description(task, options, request.agent.view)
    if options.pick is Pick.BEST and not options.key:
        # Use the "power of two choices": pick the better of two random nodes. If concurrent callers all picked the best
        # node, all but one would be refused.
        options = attrs.evolve(options, pick=Pick.TWO_CHOICES)
    return ReserveRequest(
        claim_id=arguments["claim_id"],
        caller=request.caller,
        task=_restrict_task_to_usable_gpus(request, task, options),
        fallbacks_avoid_graphics=_decide_if_fallbacks_avoid_integrated_gpus(request, task, options),
        options=options,
        policy=arguments["policy"],
        terms=select_claim_options_for_call("claim", arguments),
        default_memory_mb=_choose_default_memory_mb_to_claim(task),
        named_gpus=demand.named_gpus,
    )


def _choose_default_memory_mb_to_claim(task: Task) -> int:
    """Returns the memory that the task requests. If it requests none, returns its minimum need plus some headroom."""
    if task.memory_request_mb:
        return task.memory_request_mb
    return task.as_read().min_free_ram_mb + _MEMORY_MARGIN_MB


def _set_task_user_and_resolve_names(request: Request, task: Task) -> Task:
    """Returns the task with its user set to the caller, and with the GPUs and models in its description recognised."""
    task = resolve_names_in_description(request.agent.view, task)
    return attrs.evolve(task, user=user_name_for_uid(request.caller.uid))


def _restrict_task_to_usable_gpus(request: Request, task: Task, options: Options) -> Task:
    """Fills in the task's minimum GPU compute capability, and whether the task must avoid integrated GPUs."""
    view, policy, now = request.agent.view, request.arguments["policy"], request.agent.now()
    return with_graphics_avoidance_decided(
        view, with_min_compute_required(view, task, policy, options, now), policy, options, now
    )


def _decide_if_fallbacks_avoid_integrated_gpus(
    request: Request, task: Task, options: Options
) -> dict[int, bool | None]:
    """Returns, for each of a task's fallbacks, whether it must avoid integrated GPUs.

    A fallback is an alternative that the scheduler tries if the task itself fits nowhere. The result's keys are indexes
    into the list of fallbacks.
    """
    tasks = enumerate(fallback_tasks(task, options))
    return {
        position: _restrict_task_to_usable_gpus(request, fallback, options).avoids_graphics
        for position, fallback in tasks
    }


def _build_placement_options(request: Request, task: Task) -> Options:
    """Returns the scheduler options for a request to claim resources.

    Starts from the caller's `options`. Adds a random seed for breaking ties (unless the caller gave one), the time
    limit, and the traits of the work.
    """
    call_options = default_to_bin_packing(request.arguments["options"], task, request.arguments["policy"])
    if (count := call_options.options.count) != 1:
        raise bad_argument_error(
            "options.count", f"expected 1, got {count}", "for several claims at once, use copies of reserve"
        )
    seed = call_options.options.seed if call_options.has_seed else request.agent.next_placement_seed()
    options = resolve_node_names_in_options(request.agent.view, call_options.options)
    time_s = request.arguments.get("time_s") or math.inf
    if request.arguments.get("preemptible"):
        time_s = 0.0  # It yields at any time, so no node's `max_time` applies.
    return attrs.evolve(with_work_traits(options, request), seed=seed, time_s=time_s)

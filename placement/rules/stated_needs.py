"""The library's filter for the amounts, the model and the GPU names in a task's text or command.

The order by need merges these into the task. For the library's default order, that would change the ranking, and would
drop every record that only lacks a label. So here they are a filter beside the task. It excludes a node that falls
short even at best, and `missing_information_text` says what a remaining node does not show (see `nodes.stock_bounds`).
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable

import attrs

from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.devices import DeviceGroup
from ..models.load import Load
from ..models.model import Model
from ..models.ways import best_run_mode, usable_gpu_and_host_mb
from ..nodes.derive import facts_of
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from ..nodes.stock_bounds import may_have_free_memory, optimistic_stock, pessimistic_stock
from ..request.ambiguous_needs import without_ambiguous_needs
from ..request.gpu_names import NamedGpus, find_named_gpus
from ..request.model_parser import only_moves_files
from ..request.needs_parser import MAX_PARSED_CHARACTERS
from ..request.task import Reading, Task
from ..resources.binding import Binding, gpu_constraints_of
from ..resources.demand import CPUS, GPUS, MEMORY, MILLI_PER_UNIT, Demand, format_memory
from ..resources.fit import Shortage, try_allocate
from ..resources.stock import GpuPool, Stock
from . import apple_turboquant
from .running import (
    NoRoom,
    engine_model_lookup_key,
    gpu_workload_of,
    loaded_model_on,
    stored_model_on,
    with_stored_model_metadata,
)

# Limit of cached needs. Programs repeat a few tasks.
_MAX_CACHED = 256
_NOT_SHOWN = {CPUS: "its number of CPUs", MEMORY: "its free memory", GPUS: "the count, size or name of its GPUs"}


@attrs.frozen(eq=False)
class StatedNeeds:
    """The needs in the words of a task. Equal words give the same object, so caches compare its identity."""

    task: Task
    """Has the demand and the model that the words state."""
    gpus: NamedGpus | None
    load: Load | None
    """None without a model of known size."""

    def __str__(self) -> str:
        parts: list[str] = []
        if self.task.demand:
            parts.append(str(self.task.demand))
        if self.gpus is not None:
            parts.append(f"the GPU model {' or '.join(self.gpus.words)}")
        if self.task.model is not None:
            size = "the memory" if self.load is None else format_memory(self.load.total_mb)
            parts.append(f"{size} for the model {self.task.model.name}")
        return ", ".join(parts)

    def may_be_met_by(self, requirement: PlacementRequirement | None, record: NodeRecord) -> bool:
        return self.definite_shortage_on(requirement, record) is None

    def definite_shortage_on(
        self, requirement: PlacementRequirement | None, record: NodeRecord
    ) -> Shortage | NoRoom | None:
        """Returns what the node certainly lacks, or None. `requirement`: the task's, which may rule out some GPUs."""
        if record.capabilities is None:
            return None
        last: tuple[object, object, Shortage | NoRoom | None] | None = record.derived.get(StatedNeeds)
        if last is not None and last[0] is self and last[1] is requirement:
            return last[2]
        lack = None
        if not self._fits_main_memory(record):
            stock = optimistic_stock(record, self.task.demand.gpu_count if self.task.demand else 0)
            lack = self._find_shortage(record, stock, gpu_constraints_of(requirement, record.capabilities))
            if self._model_may_be_loaded(record, lack):
                lack = None
        record.derived[StatedNeeds] = self, requirement, lack
        return lack

    def _model_may_be_loaded(self, record: NodeRecord, shortage: Shortage | NoRoom | None) -> bool:
        """Returns True if the model itself may be what fills a node that does not show its loaded models."""
        if not isinstance(shortage, NoRoom) or shortage.is_lasting or self._needs_own_model_copy:
            return False
        return getattr(record, "hides_engines", False)

    @property
    def _needs_own_model_copy(self) -> bool:
        task = self.task
        is_tuned = task.model is not None and task.model.tuning is not None
        return is_tuned or (task.reading is not None and task.reading.starts_server)

    def _fits_main_memory(self, record: NodeRecord) -> bool:
        """Returns True in the usual case: the only need is a model that could run on the node even without GPUs."""
        if self.task.demand:
            return False
        load = self._workload_on_node(record)
        return load is None or (load.may_use_cpu and may_have_free_memory(record, load.total_mb))

    def missing_information_text(self, node: NodeFacts) -> str:
        """Returns what an admitted node would have to show to prove that it meets the needs; "" if nothing."""
        record = node.record
        if record is None or record.capabilities is None:
            return "a record with labels"
        stock = pessimistic_stock(record)
        if self.gpus is not None:
            stock = stock._replace(gpus=tuple(gpu for gpu in stock.gpus if gpu.group.model))
        lack = self._find_shortage(record, stock, None)
        if isinstance(lack, Shortage):
            return " or ".join(_NOT_SHOWN[pool] for pool in lack.pools)
        if self._model_may_be_loaded(record, lack):
            return "whether the model is loaded, and may have too little free memory to load it"
        if lack is not None:
            return "how much memory it has for a model"
        return ""

    def _find_shortage(self, record: NodeRecord, stock: Stock, binding: Binding | None) -> Shortage | NoRoom | None:
        demand = self.task.demand
        misnamed = tuple(gpu.number for gpu in stock.gpus if self._is_other_gpu_model(gpu))
        if demand:
            measured = _with_measured_gpu_use(stock, record) if demand.gpu_memory_mb else stock
            taken = try_allocate(
                measured, demand, (binding or Binding())._replace(without=misnamed) if misnamed else binding
            )
            if isinstance(taken, Shortage):
                return taken
        load = self._workload_on_node(record)
        if load is None:
            return None
        stock = stock._replace(gpus=tuple(gpu for gpu in stock.gpus if gpu.number not in misnamed))
        if best_run_mode(load, stock, binding) is not None:
            return None
        idle = stock.when_idle()
        is_lasting = best_run_mode(load, idle, binding) is None
        room = usable_gpu_and_host_mb(load, idle if is_lasting else stock, binding)
        return NoRoom(load.total_mb, *room, is_lasting, needs_gpus=not load.may_use_cpu)

    def _is_other_gpu_model(self, gpu: GpuPool) -> bool:
        model = gpu.group.model
        return self.gpus is not None and model is not None and not self.gpus.matches_model(model)

    def _workload_on_node(self, record: NodeRecord) -> Load | None:
        """Returns the model's load on this node. None if its size is unknown, or if it needs no further memory."""
        task = self.task
        load = self.load
        if task.model is not None and record.engines is not None:
            if (
                loaded_model_on(record, engine_model_lookup_key(task.model)) is not None
                and not self._needs_own_model_copy
            ):
                return None
            load = _workload_if_size_known(
                with_stored_model_metadata(task, None, lambda key: filter(None, [stored_model_on(record, key)]))
            )
        if load is not None and task.prefers_turboquant:
            return apple_turboquant.with_compressed_cache(facts_of(record, ""), task, load)
        return load


def stated_needs_of(task: Task, devices: Callable[[], Iterable[DeviceGroup]]) -> StatedNeeds | None:
    """Returns the needs in the task's `reading` that its fields lack, or None. `devices`: those of all nodes."""
    read = task.reading
    if read is None or not (read.demand or read.model or read.may_name_gpus):
        return None
    read, _ = without_ambiguous_needs(task, read)
    gpus = find_named_gpus(read.prose, devices()) if read.may_name_gpus else None
    sentence = "" if task.command else task.description[:MAX_PARSED_CHARACTERS]
    return _build_stated_needs(read, gpus, sentence, (task.demand, task.model, task.prefers_turboquant))


@functools.lru_cache(_MAX_CACHED)
def _build_stated_needs(
    reading: Reading, gpus: NamedGpus | None, sentence: str, given: tuple[Demand | None, Model | None, bool]
) -> StatedNeeds | None:
    """Builds the needs. `given`: the task's own demand and model, which the filter checks, and `prefers_turboquant`."""
    own_demand, own_model, prefers_turboquant = given
    if gpus is not None:
        demand = gpus.demand
        if not demand.gpu_count:  # a command may have the count
            demand = attrs.evolve(demand, gpu_milli=(reading.demand or demand).gpu_milli or MILLI_PER_UNIT)
        reading = attrs.evolve(reading, demand=demand, wants_gpu=True)
    if only_moves_files(sentence) or (own_model is not None and not reading.starts_server):
        reading = attrs.evolve(reading, model=None)
    task = Task(demand=own_demand, prefers_turboquant=prefers_turboquant, reading=reading).as_read()
    if gpus is None and task.model is None and (not task.demand or task.demand == own_demand):
        return None
    if task.demand:
        task = attrs.evolve(task, demand=attrs.evolve(task.demand, counters=()))
    return StatedNeeds(task, gpus, _workload_if_size_known(task))


def _workload_if_size_known(task: Task) -> Load | None:
    if task.model is None or not task.model.has_size:
        return None
    return gpu_workload_of(task)


def _with_measured_gpu_use(stock: Stock, record: NodeRecord) -> Stock:
    """Limits the free memory of each GPU by the vitals, unless the record has the use of each GPU.

    A model is not judged by this, because that very model may be what fills the GPU.
    """
    free_mb = None if record.vitals is None else record.vitals.gpu_vram_free_mb
    if free_mb is None or record.usage is not None:
        return stock
    gpus: list[GpuPool] = []
    for gpu in stock.gpus:
        if gpu.memory_mb > free_mb and not gpu.group.unified:
            gpus.append(gpu._replace(claimed_mb=max(gpu.claimed_mb, gpu.memory_mb - free_mb)))
        else:
            gpus.append(gpu)
    return stock._replace(gpus=tuple(gpus))

"""`GpuState`: the GPUs of a node as far as ways to run depend on them, and the few of them that decide a way.

Ten thousand busy nodes have about a thousand states, but far fewer deciding parts. So `ways` judges those.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable

import attrs

from ...capabilities.values.devices import can_run_models
from ..resources.fit import gpu_share_sort_key
from ..resources.stock import GpuPool, Stock

# Step in MiB of the least memory of unequal GPUs. An exact figure would be refused after any change of the measurement.
_STEP_MB = 256
# Step in MiB to which foreign use of a GPU is rounded up, so that many nodes have the same state.
_FOREIGN_STEP_MB = 128
MAX_CACHED_STATES = 4096
"""Limit of cached states."""


@attrs.frozen(eq=False)
class GpuState:
    """Nodes with equal GPUs in equal use share one object.

    `is_basic`: the node's agent grants only whole GPUs, and takes no amount of GPU memory.
    """

    gpus: tuple[GpuPool, ...]
    is_basic: bool
    usable: tuple[GpuPool, ...] = attrs.field(init=False)
    """Those that run models."""

    def __attrs_post_init__(self) -> None:
        object.__setattr__(self, "usable", tuple(gpu for gpu in self.gpus if can_run_models(gpu.group)))

    @functools.cached_property
    def has_shareable_gpus_of_one_vendor(self) -> bool:
        """True for several cards of one vendor that can be shared."""
        kinds = {(gpu.group.vendor, bool(gpu.group.unified or gpu.group.mig)) for gpu in self.usable}
        return len(self.usable) > 1 and not self.is_basic and len(kinds) == 1 and not kinds.pop()[1]

    @functools.cached_property
    def memory_mb(self) -> int:
        """The memory of all GPUs that run models."""
        return sum(gpu.memory_mb for gpu in self.usable)

    @functools.cached_property
    def most_free_mb(self) -> int:
        return max(map(_free_mb, self.usable), default=0)

    @functools.cached_property
    def single_gpu_states(self) -> tuple[tuple[int, GpuState], ...]:
        """The free MiB of each GPU and its state alone, in the order in which `try_allocate` tries them for a share."""
        gpus = dict.fromkeys(gpu._replace(number=0) for gpu in sorted(self.usable, key=gpu_share_sort_key))
        return tuple((_free_mb(gpu), _interned_state((gpu,), self.is_basic)) for gpu in gpus)

    @functools.cached_property
    def state_of_freest_gpus(self) -> GpuState:
        """The state of the GPUs that a model gets if none holds it alone: the free ones, or that with most room."""
        least = round_down_to_step(self.most_free_mb)
        return _renumbered_state(
            (gpu for gpu in self.usable if gpu.is_free or _free_mb(gpu) >= least > 0), self.is_basic
        )


_interned_state = functools.lru_cache(MAX_CACHED_STATES)(GpuState)
_free_mb = Stock({}).gpu_free_mb


def gpu_state_of_stock(stock: Stock) -> GpuState:
    """Returns the state of a stock's GPUs. It forgets their numbers, and never has more free than they have."""
    return _renumbered_state(
        sorted(map(_with_rounded_use, stock.gpus), key=lambda gpu: (gpu.memory_mb, gpu[2:])), stock.is_basic
    )


def _renumbered_state(gpus: Iterable[GpuPool], is_basic: bool) -> GpuState:  # noqa: FBT001
    return _interned_state(tuple(gpu._replace(number=at) for at, gpu in enumerate(gpus)), is_basic)


def _with_rounded_use(gpu: GpuPool) -> GpuPool:
    if not gpu.free_milli:
        return GpuPool(0, gpu.group, is_reserved=True, name=gpu.name)
    rounded = gpu._replace(
        foreign_mb=gpu.foreign_mb + -gpu.foreign_mb % _FOREIGN_STEP_MB,
        graphics_mb=gpu.graphics_mb + -gpu.graphics_mb % _FOREIGN_STEP_MB,
    )
    return rounded if rounded.is_busy == gpu.is_busy else gpu


def round_down_to_step(mb: int) -> int:
    return mb - mb % _STEP_MB

"""Open the configured tiers and connect them."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial

from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.shape import StoreShape, longest_block_bytes
from dpu_agent.cache.store import BlockStore, Extents
from dpu_agent.config import AgentConfig, StoreConfig
from dpu_agent.data.arena import Arena, plain_arena
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.pool import PayloadPool
from dpu_agent.tenants.table import Tenants
from dpu_agent.tiers.lower_tiers import LowerTiers
from dpu_agent.tiers.memory.gpu_memory import gpu_arena
from dpu_agent.tiers.memory.memory_below import MemoryBelow
from dpu_agent.tiers.movers.mover import Pace
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from dpu_agent.tiers.policy_memory import PolicyMemory
from dpu_agent.tiers.ssd.cold_tier import TenantIds
from dpu_agent.tiers.ssd.nvme import HeldKeysOf, NvmeTier, longest_block_for
from kvlane.base.seams import Clock
from kvlane.errors import ConfigError
from kvlane.transport.verbs.backends import transport_of_device
from kvlane.transport.verbs.protocols import Device

_HBM, _MEMORY, _NVME = "hbm", "memory", "nvme"
"""Tier names, as used in the file names of saved policy state."""
_SECTION_OF = {_HBM: "hbm", _MEMORY: "store", _NVME: "nvme"}
"""The configuration section of each tier."""
_INDEX_SEED_BITS = 256

NewPolicy = Callable[[str, int], EvictionPolicy]
"""Creates a policy from its name and a number of slots."""


def policies_of(tier: str, tenants: Tenants, learnt: PolicyMemory) -> NewPolicy:
    """Return a tier's policy factory, which applies tenant shares and saved state."""
    return partial(tenants.new_policy, _SECTION_OF[tier], partial(learnt.new_policy, tier))


def policies_tried(config: AgentConfig, tenants: Tenants) -> list[Callable[[int], EvictionPolicy]]:
    """Return a factory of untrained policies for each configured tier, top tier first."""
    nothing = PolicyMemory("")
    names = {_MEMORY: config.store.policy}
    if config.hbm.capacity_bytes:
        names = {_HBM: config.hbm.policy, **names}
    if config.nvme.directories:
        names[_NVME] = config.nvme.policy
    return [partial(policies_of(tier, tenants, nothing), name) for tier, name in names.items()]


def top_shape(config: AgentConfig) -> StoreShape:
    """Return the shape of the tier that hosts reach. All tiers share its limit for blocks."""
    capacities = [each for each in (config.hbm.capacity_bytes, config.store.capacity_bytes) if each]
    limits = [*map(longest_block_bytes, capacities)]
    if config.nvme.directories:
        limits.append(longest_block_for(config.nvme))
    stated = config.store.block_bytes
    return StoreShape.of_tier(capacities[0], stated or min(limits), stated)


def open_store(
    shape: StoreShape, arena: Arena, policy: EvictionPolicy, index_seed: int, *, is_lowest: bool
) -> BlockStore:
    """Create a memory tier's block store; ``is_lowest`` means that no tier is below it."""
    extents = Extents(shape.slots, shape.capacity_bytes, arena.address, arena.copier, arena)
    if is_lowest:
        return BlockStore.lowest(shape, policy, index_seed, extents)
    # An upper tier must accept every block, because blocks pass through it.
    return BlockStore.of_shape(shape, policy, index_seed, extents, may_refuse=False)


def open_blocks(
    devices: Sequence[Device],
    config: StoreConfig,
    index_seed: int,
    new_policy: NewPolicy = make_policy,
    *,
    shape: StoreShape | None = None,
    is_lowest: bool = True,
    allocate: Callable[[int], Arena] | None = None,
    section: str = "store",
) -> Sequence[Blocks]:
    """Create the top tier's store and memory, and register the memory with each device.
    ``allocate`` defaults to the first device's allocator. Errors name settings of ``section``."""
    shape = shape or top_shape(AgentConfig(store=config))
    for device in devices:
        if shape.block_bytes > device.max_message_bytes:
            raise ConfigError(
                f"blocks may have {shape.block_bytes} bytes, but {device.name} moves at most "
                f"{device.max_message_bytes} bytes at once; set store.block_bytes to that"
            )
    with _enough_memory(section, config.capacity_bytes):
        nbytes = shape.capacity_bytes
        arena = allocate(nbytes) if allocate else Arena(devices[0].alloc(nbytes))
        policy = new_policy(config.policy, shape.slots)
        store = open_store(shape, arena, policy, index_seed, is_lowest=is_lowest)
    return [Blocks(store, PayloadPool(device, arena)) for device in devices]


@contextmanager
def _enough_memory(section: str, capacity_bytes: int) -> Iterator[None]:
    try:
        yield
    except (MemoryError, OSError) as error:
        raise ConfigError(
            f"{section}.capacity_bytes is {capacity_bytes}, more memory than is available; lower it"
        ) from error


@contextmanager
def _enough_index_memory() -> Iterator[None]:
    try:
        yield
    except MemoryError as error:
        raise ConfigError(
            "the index of the SSD tier needs more memory than Linux grants; raise "
            "nvme.mean_block_bytes, lower nvme.capacity_bytes, or use a smaller policy such as lru"
        ) from error


@dataclass(frozen=True, slots=True)
class OpenedTiers:
    """An agent's tiers: the top tier as each port sees it, and the tiers below."""

    ports: Sequence[Blocks]
    lower: LowerTiers | None

    @property
    def workers(self) -> int:
        """The number of lanes of one transport."""
        transports = [transport_of_device(blocks.pool.device) for blocks in self.ports]
        return transports.count(transports[0])

    @property
    def files(self) -> NvmeTier | None:
        """The nvme tier."""
        return self.lower.nvme if self.lower else None


def open_tiers(
    devices: Sequence[Device],
    config: AgentConfig,
    tenants: Tenants,
    learnt: PolicyMemory,
    clock: Clock,
    held_keys: HeldKeysOf = lambda _log: (),
) -> OpenedTiers:
    """Open the tiers from the top down; raise ``ConfigError`` or ``StorageError`` on failure."""
    policies = partial(policies_of, tenants=tenants, learnt=learnt)
    hbm, dram, no_nvme = config.hbm, config.store, not config.nvme.directories
    below, nvme, shape = None, None, top_shape(config)
    if hbm.capacity_bytes:
        ports = _open_hbm(devices, config, shape, policies(_HBM))
    else:
        ports = open_blocks(
            devices, dram, _index_seed(), policies(_MEMORY), shape=shape, is_lowest=no_nvme
        )
    top = ports[0]
    store, address = top.store, top.pool.addr
    with ExitStack() as undo:
        if hbm.capacity_bytes:
            learnt.keep(_HBM, top.store)
            with _enough_memory("store", dram.capacity_bytes):
                shape = StoreShape.of_tier(dram.capacity_bytes, shape.block_bytes, dram.block_bytes)
                arena = plain_arena(shape.capacity_bytes)
                own = policies(_MEMORY)(dram.policy, shape.slots)
                store = open_store(shape, arena, own, _index_seed(), is_lowest=no_nvme)
            pace = Pace(PrefetchMode(hbm.prefetch), hbm.prefetch_bytes_per_s)
            below = MemoryBelow(top.store, top.pool.arena, store, arena, pace)
            undo.callback(below.close)
            ports, address = [replace(blocks, warm=store) for blocks in ports], arena.address
        learnt.keep(_MEMORY, store)
        if config.nvme.directories:
            seed, policy = _index_seed(), policies(_NVME)
            sources = tenants.sources
            ids = TenantIds(sources.id_in_files, sources.owner_of_id, sources.customers.with_shares)
            with _enough_index_memory():
                nvme = NvmeTier(
                    config.nvme,
                    store,
                    address,
                    seed=seed,
                    clock=clock,
                    new_policy=policy,
                    tenants=ids,
                    held_keys=held_keys,
                )
            learnt.keep(_NVME, nvme.store)
            ports = [
                replace(each, cold=nvme.store, unreadable=nvme.unreadable, classes=nvme.classes)
                for each in ports
            ]
            if below is not None:
                below.tier.stand_on(nvme.mover)
            else:
                nvme.open_to_lanes()
        undo.pop_all()
    return OpenedTiers(ports, LowerTiers(top.store, below, nvme, clock) if below or nvme else None)


def _open_hbm(
    devices: Sequence[Device], config: AgentConfig, shape: StoreShape, policy: NewPolicy
) -> Sequence[Blocks]:
    hbm = config.hbm
    on_gpu = partial(gpu_arena, device=hbm.cuda_device) if hbm.memory == "cuda" else None
    if on_gpu and config.device.verbs == "emulator":
        raise ConfigError(
            "hbm.memory is cuda, but the emulated NIC cannot access GPU memory; "
            "set device.verbs: pyverbs, or hbm.memory: host"
        )
    sizes = StoreConfig(hbm.capacity_bytes, config.store.block_bytes, hbm.policy)
    return open_blocks(
        devices,
        sizes,
        _index_seed(),
        policy,
        shape=shape,
        is_lowest=False,
        allocate=on_gpu,
        section="hbm",
    )


def _index_seed() -> int:
    return secrets.randbits(_INDEX_SEED_BITS)

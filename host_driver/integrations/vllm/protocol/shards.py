"""Shards: the distinct parts of a block. Ranks that hold the same one store it once, in turns.

All ranks with a common shard have the namespace of the first of them, because a session may see
only the keys of its own. A label tells their other shards apart. Ranks count as equal only where
vLLM's own description of each layer says so.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import Any, NamedTuple

from host_driver.integrations.vllm.protocol.groups import SCRATCH, context_ranks_of, groups_of
from host_driver.integrations.vllm.protocol.layer_forms import specs_by_layer
from host_driver.integrations.vllm.protocol.plan import BlockRun, Rank, Turn
from kvlane.keys import adopted_key


class Shards(NamedTuple):
    """The shards of one rank."""

    tensor_rank: int
    """The rank whose namespace it takes."""
    labels: list[bytes]
    """For each group; empty where the namespace alone names the shard."""


def shards_of(engine: Any, cache: Any, model: Any, tensor_rank: int, context_rank: int) -> Shards:
    """Return a rank's shards. Without its ``model``, only latent caches are known to be equal."""
    ranks = engine.parallel_config.tensor_parallel_size
    projected = _head_replicas(model)
    replicas = []
    for group in cache.kv_cache_groups:
        layers = specs_by_layer(group).items()
        of_layers = (_replicas_of(spec, ranks, projected.get(name, 1)) for name, spec in layers)
        replicas.append(math.gcd(ranks, *of_layers))
    is_stored = [group.kind != SCRATCH for group in groups_of(engine, cache).each]
    offset = tensor_rank % math.lcm(*compress(replicas, is_stored))
    labels = []
    for group, count in zip(cache.kv_cache_groups, replicas, strict=True):
        shard = offset // count, context_rank % context_ranks_of(engine, group)
        labels.append(b"shard %d, context %d" % shard if any(shard) else b"")
    return Shards(tensor_rank - offset, labels)


def _replicas_of(spec: Any, ranks: int, head_replicas: int) -> int:
    """Count the adjacent tensor ranks that have the same KV of a layer."""
    if most_shards := getattr(spec, "max_tp_shards", None):
        return max(ranks // int(most_shards), 1)
    return head_replicas if getattr(spec, "num_kv_heads", 0) == 1 else 1


def _head_replicas(model: Any) -> dict[str, int]:
    """Return for attention layers how many ranks load the same weights of keys and values."""
    replicas = {}
    for module in model.modules():
        children = list(module.children())
        counts = [each.num_kv_head_replicas for each in children if _is_projection(each)]
        names = [each.layer_name for each in children if hasattr(each, "layer_name")]
        if len(counts) == len(names) == 1:
            replicas[names[0]] = int(counts[0])
    return replicas


def _is_projection(module: Any) -> bool:
    return hasattr(module, "num_kv_head_replicas")


def shard_roots(roots: Sequence[bytes], labels: Sequence[bytes], group: int) -> list[bytes]:
    """Return the root keys of a rank's blocks in one group."""
    label = labels[group] if labels else b""
    return [adopted_key(root, label) if label else root for root in roots]


def turns_of(roots: Mapping[Rank, Sequence[bytes]]) -> dict[Rank, Turn]:
    """Divide one group's saves among the ranks that have the same root keys."""
    equal = defaultdict[tuple[bytes, ...], list[Rank]](list)
    for rank, own in sorted(roots.items()):
        equal[tuple(own)].append(rank)
    return {
        rank: Turn(place, len(ranks))
        for ranks in equal.values()
        for place, rank in enumerate(ranks)
    }


def own_part(run: BlockRun, turn: Turn | None, block_tokens: int) -> BlockRun:
    """Return the blocks of a save that one rank stores. A rank without a turn stores none."""
    part = slice(0)
    if turn is not None:
        part = slice((turn.place - run.positions[0] // block_tokens) % turn.ranks, None, turn.ranks)
    return replace(
        run, names=run.names[part], block_ids=run.block_ids[part], positions=run.positions[part]
    )

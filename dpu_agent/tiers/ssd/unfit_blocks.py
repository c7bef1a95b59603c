"""The refusal of a start whose settings leave persistent or held blocks no room."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.shape import StoreShape
from dpu_agent.segments.start.revision_witness import CONSENT
from dpu_agent.segments.volume import longest_segment_bytes, segment_files
from kvlane.base.settings.agent_settings import NvmeConfig
from kvlane.errors import ConfigError

_MEBIBYTE = 1 << 20
_GROWTH = 1.0625
"""The factor between the capacities that are tried."""
ShapeFor = Callable[[NvmeConfig], StoreShape]


def unfit_error(
    config: NvmeConfig, shape_for: ShapeFor, blocks: int, lengths: NDArray[np.uint32]
) -> ConfigError:
    """Name the settings under which blocks of all ``lengths`` fit; so many ``blocks`` do not."""
    paths = [Path(part) for part in config.directories.split(":") if part]
    remedies = []
    if (longest := int(lengths.max())) > shape_for(config).block_bytes:
        remedies.append(f"store.block_bytes to {longest} or more")
    files_bytes = max(len(segment_files(path)) for path in paths) * longest_segment_bytes(paths)
    needed_bytes = _fitting_capacity_bytes(config, lengths, shape_for)
    if needed_bytes > config.capacity_bytes or not remedies:
        roomy = replace(config, capacity_bytes=max(needed_bytes, files_bytes))
        mebibytes = -(-_fitting_capacity_bytes(roomy, lengths, shape_for) // _MEBIBYTE)
        remedy = f"nvme.capacity_bytes to {mebibytes}MiB or its former value"
        remedies.append(remedy + ", or lower nvme.mean_block_bytes" * bool(config.mean_block_bytes))
    return ConfigError(
        f"{blocks} of {len(lengths)} persistent or held blocks on the SSDs do not fit these "
        f"settings; set {' and '.join(remedies)}. To delete them instead, run `touch "
        f"{paths[0] / CONSENT}`"
    )


def _fitting_capacity_bytes(
    config: NvmeConfig, lengths: NDArray[np.uint32], shape_for: ShapeFor
) -> int:
    """Return the capacity if the blocks fit it, or else a larger one in whole MiB that they fit."""
    distinct, counts = np.unique(lengths, return_counts=True)
    while True:
        shape = shape_for(config)
        has_room = int(shape.rooms_of(distinct) @ counts) <= shape.capacity_bytes
        if has_room and len(lengths) <= shape.slots:
            return config.capacity_bytes
        mebibytes = int(config.capacity_bytes * _GROWTH) // _MEBIBYTE + 1
        config = replace(config, capacity_bytes=mebibytes * _MEBIBYTE)

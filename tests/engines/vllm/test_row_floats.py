"""The tier finds NaN in rows of unequal layers, as vLLM's own worker arranges them."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.offloading import worker
from vllm.v1.core import kv_cache_utils

from host_driver.integrations.vllm.protocol.layer_forms import specs_by_layer
from host_driver.integrations.vllm.tier.row_floats import row_layouts
from host_driver.integrations.vllm.worker.float_layouts import layer_pages
from kvlane.errors import ConfigError
from tests.engines.vllm.planned_caches import BLOCKS, HAS_MANAGERS, allocated


def layouts_of(planned, blocks, stages=1):
    cache = planned.config
    offloading = SimpleNamespace(
        groups=[SimpleNamespace(group_id=at) for at in cache.prefix_cacheable_group_ids],
        worker_kv_bytes_per_block=cache.kv_cache_tensors[0].size // BLOCKS,
        cache=SimpleNamespace(blocks_per_chunk=blocks),
        parallel=SimpleNamespace(world_size=1, pp_size=stages),
        kv_cache_layout=cache.kv_cache_layout,
        replicated_layout=False,
        canonical_layout=False,
    )
    if not HAS_MANAGERS:
        cache = kv_cache_utils.generate_scheduler_kv_cache_config([cache])
    planned.engine.cache_config.cache_dtype = "auto"
    return row_layouts(planned.engine, cache, offloading)


def regions_of(planned):
    """Return the tensors whose blocks vLLM's worker puts into a row, one after the other."""
    spec = Mock()
    with patch.object(worker, "derive_canonical_mappings", return_value={}):
        own = worker.OffloadingConnectorWorker(spec, planned.engine, planned.config)
        own.register_kv_caches(planned.tensors)
    return [each.tensor.view(torch.uint8) for each in spec.get_worker.call_args.args[0].tensors]


def fill_with_finite_values(planned, group):
    """Leave 0xFF, which is NaN in each type, in all bytes but the values of a group."""
    planned.engine.compilation_config = SimpleNamespace(static_forward_context={})
    pages = layer_pages(planned.engine, planned.config, planned.tensors, 1)
    for name in group.layer_names:
        tensor = planned.tensors[name].view(torch.uint8)
        pieces = tensor.as_strided((len(tensor), tensor[0].numel()), (tensor.stride(0), 1))
        for span in pages[name][0].spans:
            for run in range(span.runs):
                start = span.start + run * span.run_stride
                pieces[:, start : start + span.run_bytes] = 0


@pytest.mark.parametrize("blocks", [1, 2])
@pytest.mark.parametrize(
    ("model", "layout", "pieces"),
    [
        ("recurrent", "LBHNC", 1),
        ("recurrent", "BLHNC", 1),
        ("draft with other heads", "LBHNC", 1),
        ("DeepSeek-V3.2", "LBHNC", 1),
        ("DeepSeek-V3.2", "LBHNC", 2),
        ("DeepSeek-V3.2", "BLHNC", 1),
        ("DeepSeek-V4", "BLHNC", 1),
        ("DeepSeek-V4.1", "BLHNC", 1),
    ],
)
def test_a_row_of_unequal_layers_is_dropped_only_for_nan(model, layout, pieces, blocks):
    with allocated(model, layout, pieces=pieces) as planned:
        regions = regions_of(planned)

        def rows():
            return np.concatenate([each[1 : 1 + blocks].numpy().ravel() for each in regions])[None]

        for at, floats in layouts_of(planned, blocks).items():
            group = planned.config.kv_cache_groups[at]
            for region in regions:
                region.fill_(0xFF)
            fill_with_finite_values(planned, group)
            assert floats.count_finite(rows()) == 1
            specs = specs_by_layer(group)
            *_, last = (name for name in specs if specs[name] == next(iter(specs.values())))
            planned.tensors[last].view(torch.uint8)[blocks * pieces].fill_(0xFF)
            assert floats.count_finite(rows()) == 0


def test_unequal_layers_in_a_pipeline_are_refused():
    with allocated("recurrent", "LBHNC") as planned, pytest.raises(ConfigError, match="connector"):
        layouts_of(planned, 1, stages=2)

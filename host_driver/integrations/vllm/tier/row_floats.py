"""Finds the floating values in the tier's rows, which follow vLLM's ``register_kv_caches``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from host_driver.integrations.nonfinite import AmbiguousLayout, FloatLayout, Page
from host_driver.integrations.vllm.protocol.layer_forms import specs_by_layer
from host_driver.integrations.vllm.worker.float_layouts import layer_page, require_testable
from kvlane.errors import ConfigError

_KERNEL_BLOCK_TOKENS = (16, 32, 64, 128)


class _Layer(NamedTuple):
    spec: Any
    """The layer's cache spec, or None if the scheduler does not know it."""
    address: int
    """The address of the layer's first block on the device. Other groups' layers may share it."""
    stride_bytes: int


def row_layouts(engine: Any, cache: Any, offloading: Any) -> dict[int, FloatLayout]:
    """Describe a row of vLLM's CPU cache for each group, or raise ``ConfigError``."""
    groups = {each.group_id: _layers_of(cache, each.group_id) for each in offloading.groups}
    layers = [layer for own in groups.values() for layer in own]
    specs = [layer.spec for layer in layers if layer.spec]
    rank_bytes, blocks = offloading.worker_kv_bytes_per_block, offloading.cache.blocks_per_chunk
    ranks = 1 if offloading.replicated_layout else offloading.parallel.world_size
    pages = {page for spec in specs for page in _pages_of(engine, spec, 0)}
    require_testable(specs, pages)
    first, *others = pages
    is_equal = not others and len(specs) == len(layers)
    if is_equal and (_is_one_type(first) or (len(groups) == 1 and not _has_tail(first, specs[0]))):
        # The order of such pages does not matter, and an unused one is empty or has their type.
        whole = FloatLayout([first] * (ranks * blocks * (rank_bytes // first.nbytes)))
        return dict.fromkeys(groups, whole)
    order = str(offloading.kv_cache_layout)[:2]
    if offloading.parallel.pp_size > 1 or offloading.canonical_layout or order not in ("LB", "BL"):
        raise ConfigError(
            "the tier cannot test this model's layers for NaN under pipeline parallelism, "
            "canonical_layout or a cache layout that starts with neither LB nor BL; "
            "use the connector"
        )
    is_packed = order == "BL" and getattr(cache, "hisparse_host_num_blocks", None) is None
    starts, end = dict[int, int](), 0
    for layer in layers:
        if layer.address not in starts:
            starts[layer.address] = layer.address if is_packed else end
            end += blocks * (layer.spec.page_size_bytes if layer.spec else layer.stride_bytes)
    # A window or a state may leave a row's earlier blocks with the bytes of another group.
    tested = range(blocks) if len(groups) == 1 else [blocks - 1]
    layouts = {}
    for at, own in groups.items():
        specs_by_start = {
            starts[address] + block * (stride if is_packed else spec.page_size_bytes): spec
            for spec, address, stride in own
            for block in tested
            if spec
        }
        formats = dict.fromkeys(
            _rank_pages(engine, specs_by_start, blocks * rank_bytes, tokens) * ranks
            for tokens in (0, *_KERNEL_BLOCK_TOKENS)
        )
        layouts[at] = AmbiguousLayout([list(formats)])
    return dict(layouts)


def _layers_of(cache: Any, group_id: int) -> list[_Layer]:
    """List a group's layers. Before vLLM 0.35 a scheduler knows only those of its first tensor."""
    group = cache.kv_cache_groups[group_id]
    specs = specs_by_layer(group)
    tensors = [tensor for tensor in cache.kv_cache_tensors if tensor.layers[0] in specs]
    layers = {
        name: _Layer(
            specs[name] if tensor is tensors[0] or hasattr(group, "kv_cache_specs") else None,
            tensor.offset + number * tensor.layer_stride,
            tensor.block_stride,
        )
        for tensor in tensors
        for number, name in enumerate(tensor.layers)
        if name in specs
    }
    return [
        layers.get(name) or _Layer(spec, number * spec.page_size_bytes, spec.page_size_bytes)
        for number, (name, spec) in enumerate(specs.items())
    ]


def _rank_pages(
    engine: Any, specs_by_start: Mapping[int, Any], nbytes: int, kernel_tokens: int
) -> tuple[Page, ...]:
    pages, end = list[Page](), 0
    for start, spec in sorted(specs_by_start.items()):
        pages += [Page(start - end)] * (start > end) + _pages_of(engine, spec, kernel_tokens)
        end = start + spec.page_size_bytes
    return (*pages, Page(nbytes - end))


def _pages_of(engine: Any, spec: Any, kernel_tokens: int) -> list[Page]:
    """Describe a layer's block, if a kernel sees it in pieces of so many tokens, or 0 for whole."""
    nbytes = int(spec.state_content_size_bytes * spec.num_heads * spec.num_states)
    page, pieces = layer_page(engine, spec, nbytes), 1
    if kernel_tokens and not spec.num_states % kernel_tokens and _has_tail(page, spec):
        pieces = spec.num_states // kernel_tokens
        page = layer_page(engine, spec, nbytes // pieces)
    padded = page._replace(nbytes=spec.page_size_bytes - (pieces - 1) * page.nbytes)
    return [*[page] * (pieces - 1), padded]


def _has_tail(page: Page, spec: Any) -> bool:
    """Whether scales follow the values of all tokens, so that a kernel's pieces move them."""
    return any(span.start >= spec.state_content_size_bytes for span in page.spans)


def _is_one_type(page: Page) -> bool:
    return [span.run_bytes for span in page.spans] == [page.nbytes]

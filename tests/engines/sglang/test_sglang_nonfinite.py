"""SGLang's backend stores no NaN and no infinity."""

from __future__ import annotations

from contextlib import closing

import pytest
import torch

from host_driver.emulated import EmulatedOptions
from tests.engines.sglang.host_pools import PAGE, host_pool, latent_pool
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import start_agent


@pytest.fixture(scope="module")
def agent():
    with closing(start_agent(EmulatedOptions(capacity=64 << 20))) as running:
        yield running


def stored_pages(agent, name, pool, value, extra=None):
    """Save four pages, of which the third ends in ``value``, and count those that are stored."""
    hashes, slots = page_hashes(4, name), pool.alloc(4 * PAGE)
    third = pool.get_data_page(int(slots[2 * PAGE])).clone()
    third[-1] = value
    pool.set_from_flat_data_page(int(slots[2 * PAGE]), third)
    with closing(attach(agent.control, pool, extra)) as storage:
        told = storage.batch_set_v1(hashes, slots)
        assert told == [storage.exists(each) for each in hashes]
        assert bool(storage.nonfinite.blocks) != all(told)
        assert storage.batch_set(page_hashes(1, f"copied {name}"), [third]) == all(told)
        return sum(told)


@pytest.mark.parametrize("layout", ["page_first", "page_first_direct", "page_head", "layer_first"])
@pytest.mark.parametrize(("value", "pages"), [("nan", 2), ("-inf", 2), ("3e38", 4)])
def test_a_save_ends_before_the_page_with_a_nonfinite_value(agent, request, layout, value, pages):
    assert stored_pages(agent, request.node.name, host_pool(layout), float(value)) == pages


def test_a_latent_page_with_nan_is_not_stored(agent):
    assert stored_pages(agent, "latent", latent_pool(), torch.nan) == 2


@pytest.mark.parametrize(
    ("kv_dtype", "byte", "pages"),
    [("fp8_e4m3", 0x7F, 2), ("fp8_e4m3", 0x7E, 4), ("fp8_e5m2", 0xFC, 2)],
)
def test_raw_bytes_are_tested_as_the_type_that_the_server_names(agent, kv_dtype, byte, pages):
    pool = host_pool(dtype=torch.uint8)
    pool.kv_buffer.fill_(1)
    assert stored_pages(agent, f"{byte}", pool, byte, {"kv_dtype": kv_dtype}) == pages

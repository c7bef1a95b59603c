"""Staging in shared memory gets its pages when it is first used, and before anyone touches them."""

import os

import numpy as np
import pytest

import host_driver
from host_driver.connection.session import Session
from kvlane.errors import VerbsError
from kvlane.transport.shm import device
from tests.support.driver.driver_calls import chain, payload

MIB = 1 << 20


@pytest.fixture
def dpu():
    with host_driver.connect_sync("emulated:?link=pcie") as connection:
        yield connection


def staging_of(dpu):
    return dpu._switch.session.jobs._staging


def allocated_bytes(dpu):
    region = staging_of(dpu).region
    allocation, _ = dpu._switch.session.memory._device._allocations.find(region.addr, 1)
    return os.fstat(allocation.shared.fd).st_blocks * 512


def test_only_used_staging_has_pages_and_later_calls_take_the_short_path(dpu, monkeypatch):
    assert allocated_bytes(dpu) == 2 * MIB
    keys, blocks = chain(dpu, 20), payload(20, MIB // 4)
    assert dpu.store(keys, blocks).ok.all()
    for is_steady in (False, True):
        if is_steady:
            monkeypatch.setattr(
                Session, "run", lambda *_: pytest.fail("the general path was taken")
            )
        assert dpu.retrieve(keys, into := np.zeros_like(blocks)).ok.all()
        assert np.array_equal(into, blocks)
        assert allocated_bytes(dpu) == staging_of(dpu).ready_bytes == 6 * MIB


def test_a_lack_of_memory_is_an_error(dpu, monkeypatch):
    monkeypatch.setattr(device, "populate", lambda *_: False)
    keys, blocks = chain(dpu, 20), payload(20, MIB // 4)
    assert dpu.store(keys[:4], blocks[:4]).ok.all()
    with pytest.raises(VerbsError, match="there is no memory for"):
        dpu.retrieve(keys, blocks)

"""Bounced transfers with a revocable owner overlap, and keep their order and their errors."""

from __future__ import annotations

import os
import random
import zlib
from collections.abc import Iterator

import pytest

from kvlane.transport.shm.device import ShmDevice
from kvlane.transport.shm.layout import (
    CHANNEL_RING,
    LANDING_BYTES,
    LANDING_SLOTS,
    RING_HEADER_BYTES,
)
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from tests.support.rdma.pcie_ends import SUM_SEED, End, Place

_NBYTES = 1 << 20


@pytest.fixture
def ends() -> Iterator[tuple[End, End]]:
    near, owner = End(ShmDevice()), End(ShmDevice(revocable=True))
    here, there = near.open_qp(), owner.open_qp()
    near.connect(0, there)
    owner.connect(0, here)
    near.device.progress()
    yield near, owner
    near.close()
    owner.close()


def statuses(near: End, owner: End, count: int) -> list[int]:
    while owner.device.progress() | near.device.progress() | near.device.progress():
        pass
    return [done.status for done in near.completions(count)]


def test_one_turn_of_the_owner_answers_several_reads(ends) -> None:
    near, owner = ends
    local, remote = near.borrow("local", 1000), owner.borrow("remote", 1000)
    near.request(0, WrOpcode.RDMA_READ, local, remote, LANDING_SLOTS)
    owner.device.progress()
    assert owner.counters()["tx_bytes"] == 1000 * LANDING_SLOTS


def test_each_read_has_its_checksum(ends) -> None:
    near, owner = ends
    local, remote = near.borrow("local", 100_001), owner.borrow("remote", 100_001)
    owner.fill("remote", os.urandom(100_001))
    near.request(0, WrOpcode.RDMA_READ, local, remote, 5)
    assert statuses(near, owner, 5) == [WcStatus.SUCCESS] * 5
    assert near.sums() == [zlib.crc32(owner.content("remote"), SUM_SEED)] * 5


@pytest.mark.parametrize("is_closed_first", [False, True])
def test_a_bad_read_fails_no_earlier_one(ends, is_closed_first: bool) -> None:
    near, owner = ends
    local = near.borrow("local", 40_000)
    good, bad = owner.borrow("good", 40_000), owner.borrow("bad", 40_000)
    if is_closed_first:
        owner.deregister("bad")
    for remote in (good, bad, good):
        near.request(0, WrOpcode.RDMA_READ, local, remote)
    if not is_closed_first:
        owner.deregister("bad")
    expected = [WcStatus.SUCCESS, WcStatus.REM_ACCESS_ERR, WcStatus.WR_FLUSH_ERR]
    assert statuses(near, owner, 3) == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_mixed_requests_act_in_their_order(ends, seed: int) -> None:
    near, owner = ends
    rng = random.Random(seed)
    local = near.borrow("local", _NBYTES)
    remotes = {kind: getattr(owner, kind)(kind, _NBYTES) for kind in ("alloc", "borrow")}
    model = {name: bytearray(rng.randbytes(_NBYTES)) for name in remotes}
    for name, content in model.items():
        owner.fill(name, content)
    ours = bytearray(_NBYTES)
    for _ in range(60):
        name = rng.choice(["alloc", "borrow", "borrow", "borrow"])
        nbytes = rng.choice([0, 1, 32_768, 32_769, rng.randrange(400_000)])
        here, there = (rng.randrange(_NBYTES - nbytes) for _ in range(2))
        opcode = WrOpcode.RDMA_READ if rng.random() < 0.7 else WrOpcode.RDMA_WRITE
        if opcode is WrOpcode.RDMA_READ:
            ours[here : here + nbytes] = model[name][there : there + nbytes]
        else:
            model[name][there : there + nbytes] = ours[here : here + nbytes]
        remote = Place(remotes[name].addr + there, nbytes, remotes[name].key)
        near.request(0, opcode, Place(local.addr + here, nbytes, local.key), remote)
        rng.choice(ends).device.progress()
    assert statuses(near, owner, 60) == [WcStatus.SUCCESS] * 60
    assert near.content("local") == ours
    assert all(owner.content(name) == content for name, content in model.items())


@pytest.mark.parametrize("offset", [-1, LANDING_BYTES - 999, (1 << 63) - 1])
def test_a_slot_outside_the_landing_area_is_refused(ends, offset: int) -> None:
    near, owner = ends
    near.request(0, WrOpcode.RDMA_READ, near.borrow("local", 1000), owner.borrow("remote", 1000))
    owner.channel(0)[(CHANNEL_RING + RING_HEADER_BYTES) // 8 + 1] = offset
    assert statuses(near, owner, 1) == [WcStatus.REM_INV_REQ_ERR]

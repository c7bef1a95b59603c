"""The memory keys of the RoCE devices that agent and driver open."""

from __future__ import annotations

import pytest

from emulator.backend import EmulatedDevice
from kvlane.transport.verbs.enums import QpState, WcStatus
from tests.support.rdma.udp_ends import ALL_ACCESS, MEMORY_BYTES, UdpEnd, udp_ends


def draw_key(device: EmulatedDevice) -> int:
    region = device.register(device.alloc(8), ALL_ACCESS)
    region.close()
    return region.rkey


def assert_refused(near: UdpEnd, far: UdpEnd, **fields: int) -> None:
    near.memory[:8] = 1
    assert near.move(far, 8, **fields) == WcStatus.REM_ACCESS_ERR
    assert far.qp.state == QpState.ERR
    assert not far.memory.any()


def test_every_bit_varies_whatever_the_seed() -> None:
    with udp_ends(protected=False) as ends:
        first, second = ([draw_key(end.device) for _ in range(64)] for end in ends)
    assert first != second
    assert max(first) < 1 << 32
    assert all({key >> bit & 1 for key in first} == {0, 1} for bit in range(32))


@pytest.mark.slow
def test_one_wrong_bit_ends_the_queue_pair() -> None:
    with udp_ends() as (first, second):
        for bit in range(32):
            near, far = UdpEnd(first.device).join(UdpEnd(second.device))
            assert_refused(near, far, rkey=far.region.rkey ^ 1 << bit)


def test_a_stale_key_does_not_open_the_same_memory_again() -> None:
    with udp_ends() as (near, far):
        assert near.move(far, 8) == WcStatus.SUCCESS
        far.region.close()
        far.device.register(far.memory, ALL_ACCESS)
        assert_refused(near, far)


def test_a_key_covers_only_its_region() -> None:
    for offset in -1, MEMORY_BYTES - 7:
        with udp_ends() as (near, far):
            assert_refused(near, far, remote_addr=far.region.addr + offset)

"""A child that is forked off a process with a device leaves the device alone."""

from __future__ import annotations

import gc
import os
import threading
import time
from pathlib import Path

import pytest

from kvlane.errors import VerbsError
from kvlane.transport.shm.device import ShmDevice
from kvlane.transport.verbs.enums import QpState, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import WC, new_records
from tests.support.forked import in_child
from tests.support.rdma.verbs_backends import ALL_ACCESS, Pair

_PATIENCE_S = 60.0


@pytest.mark.slow
@pytest.mark.parametrize("held", [False, True])
def test_what_a_child_does_with_it_the_parent_does_not_see(held: bool) -> None:
    device = ShmDevice()
    pair = Pair(device).connect()
    pair.far.post_recv(pair.receives(2))

    def misuse() -> None:
        assert device.progress() is False
        device.wait(0.0)
        for use in (
            lambda: pair.near.post_send(pair.sends()),
            lambda: pair.cq.poll(new_records(WC, 4)),
            lambda: device.create_cq(4),
            lambda: device.create_qp(pair.cq, QpOptions()),
            lambda: device.register(pair.near_bytes, ALL_ACCESS),
            lambda: device.alloc(4096),
        ):
            with pytest.raises(VerbsError, match="closed"):
                use()
        pair.near_region.close()
        pair.near.close()
        pair.far.close()
        pair.cq.close()
        device.close()
        gc.collect()

    gc.collect()  # the finalisers of earlier tests could wait for threads that the child lacks
    try:
        if held:
            with device.hold():
                assert in_child(misuse) == 0
        else:
            assert in_child(misuse) == 0
        assert (pair.near.state, pair.far.state) == (QpState.RTS, QpState.RTS)
        pair.near_bytes[:] = 7
        pair.near.post_send(pair.sends())
        pair.near.post_send(pair.sends(opcode=WrOpcode.RDMA_WRITE))
        assert (pair.completions(3).status == WcStatus.SUCCESS).all()
        assert (pair.far_bytes == 7).all()
    finally:
        device.close()


def test_a_child_opens_devices_of_its_own() -> None:
    parents = ShmDevice()

    def use_own() -> None:
        device = ShmDevice()
        pair = Pair(device).connect()
        pair.near.post_send(pair.sends(opcode=WrOpcode.RDMA_WRITE))
        assert pair.completions(1).status[0] == WcStatus.SUCCESS
        device.close()

    assert in_child(use_own) == 0
    parents.close()


@pytest.mark.parametrize("closed", [False, True])
def test_what_a_child_writes_to_its_arrays_the_parent_does_not_see(closed: bool) -> None:
    device = ShmDevice()
    memory = device.alloc(3 * 4096 + 1)
    memory[:] = 7
    if closed:
        device.close()

    def write() -> None:
        assert (memory == 7).all()
        memory[:] = 9
        assert (memory == 9).all()

    assert in_child(write) == 0
    assert (memory == 7).all()
    device.close()


def test_an_array_that_a_child_drops_is_unmapped_there() -> None:
    device = ShmDevice()
    held = [device.alloc(4096)]
    address = int(held[0].ctypes.data)

    def drop() -> None:
        held.clear()
        assert f"\n{address:x}-" not in Path("/proc/self/maps").read_text()

    assert f"\n{address:x}-" in Path("/proc/self/maps").read_text()
    assert in_child(drop) == 0
    device.close()


@pytest.mark.slow
def test_threads_may_fork_at_once() -> None:
    """None gives back what another holds."""
    devices = [ShmDevice() for _ in range(3)]
    statuses: list[int] = []

    def fork_often() -> None:
        statuses.extend(in_child(lambda: None) for _ in range(20))

    threads = [threading.Thread(target=fork_often) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert statuses == [0] * 80
    for device in devices:
        with device.hold():
            pass
        device.close()


def test_memory_of_a_dead_parent_does_not_live_on_in_its_child() -> None:
    """A child holds neither descriptors nor boards of the devices that it left."""
    device = ShmDevice()
    Pair(device).connect()

    def count() -> None:
        names = [os.readlink(f"/proc/self/fd/{fd}") for fd in device_descriptors(before)]
        assert not names, names

    before = {int(fd) for fd in os.listdir("/proc/self/fd")}
    device.close()
    device = ShmDevice()
    Pair(device).connect()
    try:
        assert in_child(count) == 0
    finally:
        device.close()


def device_descriptors(before: set[int]) -> list[int]:
    """Open descriptors that ``before`` does not name and that are of this link."""
    found = []
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")
        except OSError:
            continue
        if int(name) not in before and "kvlane-" in target:
            found.append(int(name))
    return found


def test_a_fork_waits_for_a_thread_that_has_the_device() -> None:
    device = ShmDevice()
    half_way, is_held = [False], threading.Event()

    def change() -> None:
        with device.hold():
            half_way[0] = True
            is_held.set()
            give_up = time.monotonic() + _PATIENCE_S
            while not device.state.wanted[0] and time.monotonic() < give_up:
                time.sleep(0.001)
            half_way[0] = False

    thread = threading.Thread(target=change)
    thread.start()

    def check() -> None:
        assert not half_way[0]

    try:
        assert is_held.wait(_PATIENCE_S)
        assert in_child(check) == 0
    finally:
        thread.join()
        device.close()
    with device.hold():
        pass

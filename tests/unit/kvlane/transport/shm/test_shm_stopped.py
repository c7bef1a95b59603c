"""Peers that are stopped or killed in the middle of a copy: only their own queue pair ends."""

from __future__ import annotations

import gc
import os
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from emulator.backend import open_device
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.transport import shared_memory as mapping
from kvlane.transport.shared_pages import new_shared_pages, shared_pages_at
from kvlane.transport.shm.device import ShmDevice
from kvlane.transport.shm.layout import CHANNEL_ACTIVE
from kvlane.transport.verbs.enums import QpState, WcStatus, WrOpcode
from tests.support.rdma.pcie_ends import End, EndProcess, cannot_be_reached, cannot_reach, joined
from tests.support.waiting import wait_until

_NBYTES = 8 << 20
_TRIES = 1000


@pytest.fixture
def victim() -> Iterator[End]:
    end = End(ShmDevice())
    yield end
    end.close()


@pytest.fixture
def writer() -> Iterator[EndProcess]:
    process = EndProcess()
    yield process
    process.end()


@pytest.fixture
def other() -> Iterator[EndProcess]:
    process = EndProcess()
    yield process
    process.end()


def connect(victim: End, process: EndProcess, qp: int) -> None:
    """Queue pair ``qp`` of the victim with the first of a process."""
    ours, theirs = victim.open_qp(), process.call("open_qp")
    victim.connect(qp, theirs)
    process.call("connect", 0, ours)


def stop_in_mid_copy(victim: End, writer: EndProcess) -> None:
    """The writer writes to the victim's memory, and is stopped while it does."""
    target = victim.alloc("target", _NBYTES)
    local = writer.call("alloc", "local", _NBYTES)
    connect(victim, writer, 0)
    writer.start("copy_for_ever", 0, local, target)
    stop_when_active(victim, writer)


def stop_when_active(victim: End, writer: EndProcess) -> None:
    words = victim.channel(0)
    seen = 0
    for _ in range(_TRIES):
        while words[CHANNEL_ACTIVE // 8] == seen:
            victim.device.progress()
        writer.stop()
        seen = int(words[CHANNEL_ACTIVE // 8])
        if seen & 1:
            return
        writer.go_on()
    raise AssertionError("the writer is never in the middle of a copy")


def mapped_memories() -> int:
    """How many allocations this process has mapped."""
    return Path("/proc/self/maps").read_text().count("memfd:kvlane-memory")


def exchange(victim: End, other: EndProcess, qp: int) -> None:
    """Traffic both ways with a process that is well."""
    ours, theirs = victim.alloc("ours", 4096), other.call("alloc", "theirs", 4096)
    victim.fill("ours", b"x" * 4096)
    victim.request(qp, WrOpcode.RDMA_WRITE, ours, theirs)
    assert victim.completions(1)[0].status == WcStatus.SUCCESS
    assert other.call("content", "theirs") == b"x" * 4096
    other.call("fill", "theirs", b"y" * 4096)
    other.call("request", 0, WrOpcode.RDMA_WRITE, theirs, ours)
    assert other.call("completions", 1)[0].status == WcStatus.SUCCESS
    assert victim.content("ours") == b"y" * 4096


@pytest.mark.slow
def test_others_go_on_beside_a_peer_that_is_stopped(
    victim: End, writer: EndProcess, other: EndProcess
) -> None:
    stop_in_mid_copy(victim, writer)
    connect(victim, other, 1)
    exchange(victim, other, 1)
    kept = weakref.ref(victim.memory("target"))
    victim.forget("target")
    gc.collect()
    # It may go on with its copy at any time.
    assert kept() is not None
    assert victim.state(0) == QpState.ERR
    assert victim.state(1) == QpState.RTS
    exchange(victim, other, 1)
    writer.end()
    victim.alloc("another", 4096)
    gc.collect()
    assert kept() is None


@pytest.mark.hard
@pytest.mark.slow
def test_a_peer_that_is_killed_in_mid_copy_holds_no_memory(victim: End, writer: EndProcess) -> None:
    gc.collect()
    victim.alloc("before", 4096)
    before = mapped_memories()
    stop_in_mid_copy(victim, writer)
    inbox = victim.alloc("inbox", 64)
    victim.receive(0, inbox, 2)
    writer.end()
    assert [done.status for done in victim.completions(2)] == [WcStatus.WR_FLUSH_ERR] * 2
    assert victim.state(0) == QpState.ERR
    for name in ("target", "inbox"):
        kept = weakref.ref(victim.memory(name))
        victim.forget(name)
        gc.collect()
        assert kept() is None
    victim.close_qp(0)
    victim.alloc("after", 4096)
    assert mapped_memories() == before + 1


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_an_owner_that_is_killed_ends_what_it_was_to_copy(opcode: WrOpcode) -> None:
    near, far = EndProcess(cannot_reach), EndProcess(cannot_be_reached)
    try:
        joined(near, far)
        local = near.call("borrow", "local", _NBYTES)
        remote = far.call("borrow", "remote", _NBYTES)
        far.stop()
        near.call("request", 0, opcode, local, remote, 2)
        near.start("completions", 2)
        far.end()
        status = [done.status for done in near.result()]
        assert status == [WcStatus.RETRY_EXC_ERR, WcStatus.WR_FLUSH_ERR]
        assert np.frombuffer(near.call("content", "local"), np.uint8).any() == 0
    finally:
        near.end()
        far.end()


@pytest.fixture
def revocable() -> Iterator[End]:
    end = End(open_device({"link": "pcie", "revocable": True}))
    yield end
    end.close()


@pytest.fixture(scope="module")
def lasting_process() -> Iterator[EndProcess]:
    process = EndProcess()
    yield process
    process.end()


@pytest.fixture
def peer(lasting_process: EndProcess) -> Iterator[EndProcess]:
    lasting_process.renew()
    yield lasting_process
    lasting_process.go_on()


def drive_until_failed(victim: End, peer: EndProcess) -> None:
    """Resume a peer in ``copy_for_ever``, and serve it until its transfer fails."""
    peer.go_on()
    wait_until(lambda: not victim.device.progress() and victim.state(0) != QpState.RTS)
    peer.result()


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("closed", ["queue pair", "region"])
@pytest.mark.parametrize("kind", ["alloc", "borrow"])
@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_a_stopped_peer_loses_revocable_memory(
    revocable: End, peer: EndProcess, opcode: WrOpcode, kind: str, closed: str
) -> None:
    target = getattr(revocable, kind)("target", _NBYTES)
    assert revocable.device.moves_alone == (kind == "alloc")
    local = peer.call("alloc", "local", _NBYTES)
    connect(revocable, peer, 0)
    peer.start("copy_for_ever", 0, local, target, opcode)
    if kind == "alloc":
        stop_when_active(revocable, peer)
    else:
        copied = "rx_bytes" if opcode is WrOpcode.RDMA_WRITE else "tx_bytes"
        wait_until(lambda: revocable.device.progress() and revocable.counters()[copied])
        peer.stop()
    # A write after the close would copy the pages itself, and hide one that was left shared.
    if opcode is WrOpcode.RDMA_WRITE:
        revocable.memory("target")[:] = 7
    if closed == "region":
        revocable.deregister("target")
    else:
        revocable.close_qp(0)
    if opcode is WrOpcode.RDMA_READ:
        revocable.memory("target")[:] = 7
    drive_until_failed(revocable, peer)
    assert (revocable.memory("target") == 7).all()
    assert not np.frombuffer(peer.call("content", "local"), np.uint8).any()
    assert peer.call("warnings") == []


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("closed", ["queue pair", "region"])
@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_a_stopped_peer_spoils_shared_pages_and_they_stay_in_place(
    revocable: End, peer: EndProcess, opcode: WrOpcode, closed: str
) -> None:
    memory = new_shared_pages(_NBYTES)
    pages, target = shared_pages_at(memory.ctypes.data), revocable.adopt("target", memory)
    assert revocable.device.moves_alone
    connect(revocable, peer, 0)
    peer.start("copy_for_ever", 0, peer.call("alloc", "local", _NBYTES), target, opcode)
    stop_when_active(revocable, peer)
    assert not pages.is_spoiled
    if closed == "region":
        revocable.deregister("target")
    else:
        revocable.close_qp(0)
    assert pages.is_spoiled
    drive_until_failed(revocable, peer)
    memory[:4] = 7
    assert os.pread(pages.file.fd, 4, 0) == bytes([7] * 4), "a GPU would see other pages"


@pytest.mark.slow
def test_detached_memory_still_serves_other_peers(revocable: End, peer: EndProcess) -> None:
    spare = revocable.alloc("spare", 4096)
    stop_in_mid_copy(revocable, peer)
    well = End(ShmDevice())
    try:
        ours, theirs = revocable.open_qp(), well.open_qp()
        well.connect(0, ours)
        revocable.connect(1, theirs)
        local = well.alloc("local", 4096)
        well.fill("local", b"x" * 4096)
        well.device.progress()
        revocable.close_qp(0)
        drive_until_failed(revocable, peer)
        well.request(0, WrOpcode.RDMA_WRITE, local, spare)
        revocable.device.progress()
        assert well.completions(1)[0].status == WcStatus.SUCCESS
        assert revocable.content("spare") == b"x" * 4096
    finally:
        well.close()


@pytest.mark.skipif(not JIT_ENABLED, reason="plain Python's atomics exclude only each other")
@pytest.mark.parametrize("can_populate", [True, False])
def test_detaching_loses_no_write_of_another_thread(monkeypatch, can_populate: bool) -> None:
    if not can_populate:
        monkeypatch.setattr(mapping, "_MADV_POPULATE_WRITE", -1)  # unknown, as before Linux 5.14
    shared = mapping.shared_memory(1 << 20, may_use_pool=False)
    peers = mapping.map_of_peer(shared.fd)
    written, untouched = np.split(shared.mapping.words(), 2)
    thread = threading.Thread(target=lambda: [np.add(written, 1, out=written) for _ in range(500)])
    thread.start()
    try:
        shared.mapping.make_private(shared.fd)
        shared.mapping.copy_all_pages()
        peers.words()[:] = -1
    finally:
        thread.join()
    assert (written == 500).all()
    assert not untouched.any()
    peers.close()
    shared.close()

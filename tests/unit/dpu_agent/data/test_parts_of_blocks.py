"""A RETRIEVE of parts: the bytes of some layers of many blocks, before the others."""

from __future__ import annotations

import zlib

import numpy as np
import pytest

from kvlane.capsule import CommandFlags, KeyStatus, Opcode, Response
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import BLOCK_BYTES, CapsuleHost, ServerRig, key_array

KEYS = key_array(1, 2, 3)
STORED, TARGETS = (0, 1, 2), (10, 11, 12)


@pytest.fixture
def rig() -> ServerRig:
    """With three blocks stored, out of the buffers ``STORED`` of its host."""
    made = ServerRig()
    (host,) = made.hosts
    host.fill(STORED)
    made.ask(host, Opcode.STORE, KEYS, host.descriptors(*STORED))
    return made


def ask_part(rig: ServerRig, offset: int, length: int) -> Response:
    (host,) = rig.hosts
    for index in TARGETS:
        host.block(index)[:] = 0xEE
    descriptors = host.descriptors(*TARGETS, length=length)
    return rig.ask(host, Opcode.RETRIEVE, KEYS, descriptors, CommandFlags.PART, offset)


def assert_came(host: CapsuleHost, offset: int, length: int) -> None:
    for stored, target in zip(STORED, TARGETS, strict=True):
        part = host.block(stored)[offset : offset + length]
        assert host.block(target)[:length].tolist() == part.tolist()
        assert (host.block(target)[length:] == 0xEE).all()


@pytest.mark.parametrize(
    ("offset", "length"), [(0, 1), (0, BLOCK_BYTES), (64, 64), (BLOCK_BYTES - 3, 3)]
)
def test_the_bytes_that_are_asked_for_come_and_no_others(
    rig: ServerRig, offset: int, length: int
) -> None:
    (host,) = rig.hosts
    response = ask_part(rig, offset, length)
    assert response.results.status.tolist() == [KeyStatus.OK] * 3
    assert response.results.length.tolist() == [length] * 3
    sums = [zlib.crc32(host.block(index)) for index in STORED]
    assert response.results.checksum.tolist() == sums
    assert_came(host, offset, length)


@pytest.mark.parametrize(
    ("offset", "length"),
    [(0, 0), (0, BLOCK_BYTES + 1), (1, BLOCK_BYTES), (BLOCK_BYTES, 1), ((1 << 32) - 1, 2)],
)
def test_a_part_that_a_block_has_not_is_refused_and_nothing_stays_pinned(
    rig: ServerRig, offset: int, length: int
) -> None:
    # Beyond a block lies the next one, which may be another tenant's.
    response = ask_part(rig, offset, length)
    assert response.results.status.tolist() == [KeyStatus.BAD_LENGTH] * 3
    assert response.results.length.tolist() == [BLOCK_BYTES] * 3
    assert_came(rig.hosts[0], 0, 0)
    assert rig.store.stats().pinned == 0


def test_a_part_is_a_use_of_its_block_once(rig: ServerRig) -> None:
    before = rig.store.stats().hits
    ask_part(rig, 0, 64)
    assert rig.store.stats().hits == before + len(KEYS)
    for offset in range(64, BLOCK_BYTES, 64):
        ask_part(rig, offset, 64)
    assert rig.store.stats().hits == before + len(KEYS)


def test_other_commands_ignore_the_flag(rig: ServerRig) -> None:
    (host,) = rig.hosts
    more = key_array(7)
    host.fill([5])
    stored = rig.ask(host, Opcode.STORE, more, host.descriptors(5), CommandFlags.PART, 100)
    assert stored.results.status.tolist() == [KeyStatus.OK]
    rig.ask(host, Opcode.RETRIEVE, more, host.descriptors(6), part_offset=100)
    assert np.array_equal(host.block(6), host.block(5))
    assert rig.ask(host, Opcode.EXIST, more, None, CommandFlags.PART, 100).result == 1


def test_a_block_is_pinned_while_a_part_of_it_moves(rig: ServerRig) -> None:
    (host,) = rig.hosts
    rig.fabric.hold(WrOpcode.RDMA_WRITE)
    host.send(
        Opcode.RETRIEVE,
        KEYS,
        host.descriptors(*TARGETS, length=8),
        flags=CommandFlags.PART,
        part_offset=8,
    )
    rig.run()
    assert rig.store.stats().pinned == len(KEYS)

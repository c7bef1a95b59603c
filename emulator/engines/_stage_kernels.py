"""The way of bytes through an mkey's stages, in both directions.

Outgoing bytes follow from memory and their position alone, so a repeated packet equals the first.
Incoming packets come once and in order, and each stage carries the start of a block to the next.
"""

from __future__ import annotations

from emulator.engines._layout_kernels import layout_bytes, read_layout, write_layout
from emulator.engines._signature_kernels import run_fields
from emulator.engines._xts_kernels import AES_BYTES, ANY_START, may_end, run_cipher
from emulator.engines.state import (
    CARRY_BYTES,
    MAX_STAGES,
    RING_BYTES,
    WORK_BYTES,
    Engines,
    Inflow,
    Mkey,
    Refusal,
    Stage,
)
from emulator.roce.state import nic_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import copy, stack_words
from kvlane.kernels.native.records import NULL, Address

_BOUNDS = MAX_STAGES + 1


@kernel
def converted(position: int, data_bytes: int, from_bytes: int, to_bytes: int) -> int:
    """Return a position on a stage's other side, given the length of a block on each."""
    return position // from_bytes * to_bytes + min(position % from_bytes, data_bytes)


@kernel
def _inward(mkey: Mkey, stage: int, position: int) -> int:
    """Return a position on a stage's memory side, whose last block may lack its field."""
    sizes = mkey.data_bytes[stage], mkey.wire_bytes[stage], mkey.memory_bytes[stage]
    return min(converted(position, sizes[0], sizes[1], sizes[2]), int(mkey.memory_length[stage]))


@kernel
def memory_position(mkey: Mkey, position: int) -> int:
    """Return the position in the layout that belongs to one on the wire."""
    for stage in range(mkey.stage_count - 1, -1, -1):
        position = _inward(mkey, stage, position)
    return position


@kernel
def may_begin_at(mkey: Mkey, position: int) -> bool:
    """Whether a position on the wire begins a unit or block of each stage."""
    for stage in range(mkey.stage_count - 1, -1, -1):
        if position % mkey.wire_bytes[stage] != 0:
            mkey.refusal = Refusal.START.value
            return False
        position = _inward(mkey, stage, position)
    return True


@kernel
def _cipher_position(mkey: Mkey, position: int) -> int:
    """Return the cipher's position that belongs to one on the wire; 0 without a cipher."""
    for stage in range(mkey.stage_count - 1, -1, -1):
        if mkey.stage_kind[stage] == Stage.CIPHER.value:
            return position
        position = _inward(mkey, stage, position)
    return 0


@kernel
def may_end_at(mkey: Mkey, start: int, end: int) -> bool:
    """Whether the cipher allows a message between two positions on the wire."""
    start = start if start == ANY_START else _cipher_position(mkey, start)
    end = _cipher_position(mkey, end)
    if end == 0 or may_end(mkey, start, end):
        return True
    mkey.refusal = Refusal.LENGTH.value
    return False


@kernel
def even_length(mkey: Mkey) -> int:
    """Return an mkey's length on the wire, without the odd bytes of a short last unit.

    Those would change the 16 bytes before them, by ciphertext stealing (IEEE 1619 section 5.3.2).
    """
    length = int(mkey.wire_length)
    while _cipher_position(mkey, length) % max(1, mkey.unit_bytes) % AES_BYTES != 0:
        length -= 1
    return length


@kernel
def _run(
    engines: Engines,
    mkey: Mkey,
    stage: int,
    number: int,
    source: Address[bytes],
    nbytes: int,
    target: Address[bytes],
) -> int:
    """Pass blocks through one stage; return the length of the result, or -1."""
    if mkey.stage_kind[stage] != Stage.CIPHER.value:
        return run_fields(engines, mkey, stage, number, source, nbytes, target)
    if run_cipher(engines, mkey, number, source, nbytes, target):
        return nbytes
    mkey.refusal = Refusal.LENGTH.value
    return -1


@kernel
def make_outgoing(
    engines: Engines, mkey: Mkey, start: int, stop: int, end: int, is_repeated: bool
) -> Address[bytes]:
    """Return the wire's bytes from ``start`` to ``stop``, or NULL. ``end`` ends their message."""
    count = int(mkey.stage_count)
    starts, stops = stack_words(_BOUNDS), stack_words(_BOUNDS)
    new_from, new_to = stack_words(_BOUNDS), stack_words(_BOUNDS)
    starts[count], stops[count] = start, stop
    new_from[count], new_to[count] = start, start if is_repeated else stop
    for stage in range(count - 1, -1, -1):
        wire_bytes, memory_bytes = mkey.wire_bytes[stage], mkey.memory_bytes[stage]
        end = _inward(mkey, stage, end)
        new_from[stage] = _inward(mkey, stage, new_from[stage + 1])
        new_to[stage] = _inward(mkey, stage, new_to[stage + 1])
        starts[stage] = starts[stage + 1] // wire_bytes * memory_bytes
        stops[stage] = min((stops[stage + 1] + wire_bytes - 1) // wire_bytes * memory_bytes, end)
    check(stops[0] <= layout_bytes(mkey) and stops[0] - starts[0] <= WORK_BYTES)
    source = engines.work
    if not read_layout(nic_at(engines.nic, 0), mkey, starts[0], stops[0] - starts[0], source):
        return NULL
    engines.is_outward = 1
    for stage in range(count):
        target = engines.work + (stage + 1) % 2 * WORK_BYTES
        number = starts[stage] // mkey.memory_bytes[stage]
        engines.new_from, engines.new_to = new_from[stage], new_to[stage]
        made = _run(engines, mkey, stage, number, source, stops[stage] - starts[stage], target)
        if made < 0:
            return NULL
        first = number * mkey.wire_bytes[stage]
        check(stops[stage + 1] - first <= made <= WORK_BYTES)
        source = target + (starts[stage + 1] - first)
    return Address(source)


@kernel
def begin_inflow(mkey: Mkey, inflow: Inflow, position: int) -> None:
    """Begin an incoming message at a position that ``may_begin_at`` allows."""
    inflow.start = position
    for stage in range(MAX_STAGES - 1, -1, -1):
        inflow.position[stage], inflow.filled[stage] = position, 0
        if stage < mkey.stage_count:
            position = _inward(mkey, stage, position)
    inflow.memory_position = position


@kernel
def _ring_room(engines: Engines) -> Address[bytes]:
    """Return room for a packet's result, which stays until it has been written to its program."""
    if engines.ring_used + WORK_BYTES > RING_BYTES:
        if engines.finish_writes != NULL:
            call(engines.finish_writes, engines.memory, 0, 0, 0)
        engines.ring_used = 0
    return Address(engines.ring + engines.ring_used)


@kernel
def take_incoming(
    engines: Engines, mkey: Mkey, inflow: Inflow, source: Address[bytes], nbytes: int, ends: bool
) -> bool:
    """Pass a packet's payload towards memory; return False if it is refused."""
    engines.is_outward = 0
    joined, target = engines.work + 2 * WORK_BYTES, _ring_room(engines)
    for stage in range(mkey.stage_count - 1, -1, -1):
        carried: Address[bytes] = Address(inflow.carried.ctypes.data + stage * CARRY_BYTES)
        filled, wire_bytes = int(inflow.filled[stage]), int(mkey.wire_bytes[stage])
        copy(joined, carried, filled)
        copy(joined + filled, source, nbytes)
        rest = 0 if ends else (filled + nbytes) % wire_bytes
        whole = filled + nbytes - rest
        copy(carried, joined + whole, rest)
        number = inflow.position[stage] // wire_bytes
        engines.new_from, engines.new_to = inflow.position[stage], inflow.position[stage] + whole
        inflow.position[stage] += whole
        inflow.filled[stage] = rest
        source, nbytes = target, _run(engines, mkey, stage, number, joined, whole, target)
        if nbytes < 0:
            return False
        nbytes = max(0, min(nbytes, mkey.memory_length[stage] - number * mkey.memory_bytes[stage]))
    if source == target:
        engines.ring_used += nbytes
    inflow.memory_position += nbytes
    nic = nic_at(engines.nic, 0)
    return write_layout(nic, mkey, inflow.memory_position - nbytes, nbytes, source)

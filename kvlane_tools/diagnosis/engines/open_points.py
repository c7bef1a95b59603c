"""The points that NVIDIA's manual leaves open, and how a card and the emulator decide them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from kvlane.transport.verbs.enums import WcStatus
from kvlane_tools.diagnosis.engines.loopback import SUCCESS, Loopback
from kvlane_tools.diagnosis.engines.software import BLOCK_BYTES, Cipher, Kind, Settings, sample
from kvlane_tools.diagnosis.engines.trials import UNITS, WrongField

_INVALID_BYTES = 47
"""The manual's own example."""
MISTAKES = {
    "a request without crypto settings": (Cipher(is_left_out=True), BLOCK_BYTES),
    "a request with a wrong key tag": (Cipher(has_wrong_tag=True), BLOCK_BYTES),
    "a request of an invalid length": (Cipher(), _INVALID_BYTES),
}


class Decision(NamedTuple):
    """The two ends of a sentence that begins with ``point``. ``kind`` names its signature."""

    point: str
    of_card: str
    of_emulator: str
    kind: str = ""


def of_seeds(kind: Kind, *, is_inverted: bool) -> Decision:
    """Say what a seed means. Older releases of rdma-core invert those of the CRCs."""
    plain = "is the first value"
    return Decision("a seed", "is inverted" if is_inverted else plain, plain, kind.name)


def of_error(sent: WrongField) -> Iterator[Decision]:
    """Say what the values and the offset of a reported error mean. The emulator reads each guard
    as big-endian."""
    kind, error = sent.kind, sent.error
    guards = {
        "is the computed guard": (sent.computed, sent.stored),
        "is the stored guard": (sent.stored, sent.computed),
    }
    meanings = {
        tuple(int.from_bytes(guard[::step]) for guard in pair): text + remark
        for step, remark in ((-1, ", read as little-endian"), (1, ""))
        for text, pair in guards.items()
    }
    values = error.actual_value, error.expected_value
    neither = f"is {values[0]:#x} for the guard {sent.computed.hex()}, beside {values[1]:#x}"
    point = "the actual value of an error"
    yield Decision(point, meanings.get(values, neither), "is the computed guard", kind.name)
    places = {
        (UNITS - 1) * (BLOCK_BYTES + kind.field_bytes): "counts data and fields",
        (UNITS - 1) * BLOCK_BYTES: "counts only data",
    }
    place = places.get(error.offset, f"is {error.offset:,} for the third block")
    yield Decision("the offset of an error", place, "counts data and fields", kind.name)


def of_inner_start(loopback: Loopback) -> Decision:
    """Send a memory key's second unit alone, and see which tweak decrypts it."""
    cipher, data = Cipher(), sample(UNITS * BLOCK_BYTES)
    meanings = {
        "takes the tweak of its unit": cipher.encrypted(data),
        "takes the first tweak": bytes(BLOCK_BYTES) + cipher.encrypted(data[BLOCK_BYTES:]),
    }
    point, of_emulator = "a request that begins inside a memory key", next(iter(meanings))
    for meaning, memory in meanings.items():
        outcome = loopback.send(Settings(cipher), memory, BLOCK_BYTES, start=BLOCK_BYTES)
        if outcome.status != SUCCESS:
            return Decision(point, f"ends with {outcome.status}", of_emulator)
        if outcome.arrived == data[BLOCK_BYTES : 2 * BLOCK_BYTES]:
            return Decision(point, meaning, of_emulator)
    return Decision(point, "takes an unknown tweak", of_emulator)


def of_mistake(loopback: Loopback, point: str) -> Decision:
    """Make one of ``MISTAKES``, and see how its request ends."""
    cipher, nbytes = MISTAKES[point]
    try:
        end = f"ends with {loopback.send(Settings(cipher), sample(BLOCK_BYTES), nbytes).status}"
    except TimeoutError as error:
        end = f"has {error}"
    return Decision(point, end, f"ends with {WcStatus.LOC_PROT_ERR.name}")

"""ACK extended transport header: the result of a request (IBTA 1.7 sections 9.3 and 9.7.5)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, ClassVar

from emulator.wire.layout import Structure, span

SYNDROME = slice(0, 1)
MSN = slice(1, 4)
HEADER_BYTES = MSN.stop

SYNDROME_VALUE_BITS = 5
UNLIMITED_CREDITS = 0x1F
"""Credit count of a responder without end-to-end flow control (IBTA 1.7 section 9.7.7)."""


class SyndromeClass(IntEnum):
    """Bits 6 and 5 of the syndrome; bit 7 is reserved (IBTA 1.7 section 9.7.5)."""

    ACK = 0
    RNR_NAK = 1
    RESERVED = 2
    NAK = 3


class NakCode(IntEnum):
    """Bits 4 to 0 of a NAK's syndrome (IBTA 1.7 section 9.7.5)."""

    PSN_SEQUENCE_ERROR = 0
    INVALID_REQUEST = 1
    REMOTE_ACCESS_ERROR = 2
    REMOTE_OPERATIONAL_ERROR = 3
    INVALID_RD_REQUEST = 4


RNR_TIMER_NS: tuple[int, ...] = tuple(
    10_000 * multiple
    for multiple in (
        *(65_536, 1, 2, 3, 4, 6, 8, 12),
        *(16, 24, 32, 48, 64, 96, 128, 192),
        *(256, 384, 512, 768, 1_024, 1_536, 2_048, 3_072),
        *(4_096, 6_144, 8_192, 12_288, 16_384, 24_576, 32_768, 49_152),
    )
)
"""RNR NAK timer code -> the requester's wait, ns (IBTA 1.7 section 9.7.5). Code 0 is the longest.
Code 25 is 61.44 ms, but soft-RoCE mistakenly has 61.41, so a peer may retry a little early."""


@dataclass(frozen=True, slots=True)
class Aeth(Structure):
    """Syndrome and message sequence number of a response."""

    NAME = "AETH"
    NBYTES: ClassVar[int] = HEADER_BYTES

    syndrome: Annotated[int, span(SYNDROME)]
    """8 bits: a ``SyndromeClass`` and 5 bits whose meaning depends on it."""
    msn: Annotated[int, span(MSN)]
    """Messages that the responder has completed, modulo 2**24."""

    @property
    def syndrome_class(self) -> SyndromeClass:
        """The kind of answer; the reserved bit 7 is ignored."""
        return SyndromeClass(self.syndrome >> SYNDROME_VALUE_BITS & 3)

    @property
    def syndrome_value(self) -> int:
        """Credit count, RNR timer code or ``NakCode``, by the class."""
        return self.syndrome & 0x1F

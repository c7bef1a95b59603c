"""The messages on the TCP connection between a NIC and a live switch.

Each is a ``FRAME`` record and ``length`` bytes. An ``offset`` below 0 names a message that is no
frame. The NIC sends HELLO with its address, and the switch answers with HELLO or REFUSAL.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from emulator.wire.frames import DSCPS, FRAME, PRIORITIES, USUAL_PRIORITIES

HELLO, STATE, REFUSAL = (-int.from_bytes(b"kvl1" + name, "big") for name in (b"hi", b"st", b"no"))
HEAD = struct.Struct(f"<{FRAME.itemsize // 8}q")
_MAP_WORDS = 4
MAX_BODY_BYTES = 4224
"""The longest RoCEv2 packet, with PSP."""
CREDIT_FRAMES = 32
"""A NIC begins no burst in a priority while so many of its frames have not left its port."""
NIC_COUNTERS = {
    "rx_prio{}_pause": "rx_pauses",
    "rx_prio{}_pause_duration": "rx_pause_ps",
    "rx_prio{}_pause_transition": "rx_xoffs",
    "tx_prio{}_pause": "tx_pauses",
    "tx_prio{}_pause_duration": "tx_pause_ps",
    "rx_prio{}_buf_discard": "refused_frames",
    "tx_prio{}_packets": "tx_frames",
    "link_tx_prio{}_lost": "dropped_frames",
}
"""mlx5's names, each with its field of the fabric's ``QUEUE``; durations are in microseconds. STATE
has them in this order, each for all priorities. The last two together are the returned credits."""


def message(kind: int, body: bytes = b"", address: tuple[int, int, int] = (0, 0, 0)) -> bytes:
    """Return a message that is no frame; ``address`` is both halves of a GID and a UDP port."""
    return HEAD.pack(kind, len(body), *address[:2], 0, 0, address[2], 0, 0, 0, 0, 0) + body


def welcome(priority_of: Sequence[int]) -> bytes:
    """Return a switch's HELLO. Four fields tell how its DSCP map differs from the usual one."""
    words = [0] * _MAP_WORDS
    for dscp, (priority, usual) in enumerate(zip(priority_of, USUAL_PRIORITIES, strict=True)):
        words[dscp % _MAP_WORDS] += (priority ^ usual) * PRIORITIES ** (dscp // _MAP_WORDS)
    return HEAD.pack(HELLO, 0, *words, 0, 0, 0, 0, 0, 0)


def priorities_in(head: Sequence[int]) -> list[int]:
    """Return the priority of each DSCP from the fields of a switch's HELLO."""
    words = head[2 : 2 + _MAP_WORDS]
    changes = (words[n % _MAP_WORDS] // PRIORITIES ** (n // _MAP_WORDS) for n in range(DSCPS))
    return [
        usual ^ each % PRIORITIES for usual, each in zip(USUAL_PRIORITIES, changes, strict=True)
    ]

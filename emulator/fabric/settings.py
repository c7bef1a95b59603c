"""The settings of switches, and the headroom that a link needs."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from emulator.fabric.state import PAUSE_WIRE_BYTES
from emulator.link.frames import PRIORITIES
from kvlane.errors import ConfigError
from kvlane.limits import MAX_SWITCH_BUFFER_BYTES
from kvlane.settings.config import BYTES, setting

_MOST = MAX_SWITCH_BUFFER_BYTES
_FRAMES_IN_HEADROOM = 3


def with_texts(switch: Any) -> Any:
    """Turn the numbers of ``pfc`` in a mapping into the texts that its setting takes."""
    if isinstance(switch, dict) and switch.get("pfc") == "off":
        return switch | {"pfc": []}
    if isinstance(switch, dict) and isinstance(pfc := switch.get("pfc"), int | list | tuple):
        listed = [] if pfc is False else [pfc] if isinstance(pfc, int) else pfc
        return switch | {"pfc": list(map(str, listed))}
    return switch


@dataclass(frozen=True, slots=True, kw_only=True)
class SwitchSettings:
    """The buffer, PFC and ECN of every switch."""

    pfc: tuple[str, ...] = setting(
        ("3",),
        "The lossless priorities of switches and NICs, or off. A priority is a DSCP divided by 8.",
        choices=tuple(map(str, range(PRIORITIES))),
    )
    buffer_bytes: int = setting(
        4 << 20, "The whole buffer of a switch.", unit=BYTES, minimum=64 << 10, maximum=_MOST
    )
    reserve_bytes: int = setting(
        4096, "Room of each port and lossless priority.", unit=BYTES, minimum=0, maximum=_MOST
    )
    headroom_bytes: int = setting(
        0,
        "More such room, for frames that come after XOFF; 0 takes as much as the link needs.",
        unit=BYTES,
        minimum=0,
        maximum=_MOST,
    )
    alpha: float = setting(
        0.125, "A port may hold so many times the free shared bytes.", minimum=0.001, maximum=64
    )
    response_ns: int = setting(
        0, "Time until a port obeys a pause.", unit="nanoseconds", minimum=0, maximum=100_000
    )
    ecn_min_bytes: int = setting(
        100_000, "Queue at which marking begins.", unit=BYTES, minimum=0, maximum=_MOST
    )
    ecn_max_bytes: int = setting(
        400_000, "Queue above which all frames are marked.", unit=BYTES, minimum=0, maximum=_MOST
    )
    ecn_probability: float = setting(
        0.2, "Chance of a mark at ecn_max_bytes.", minimum=0, maximum=1
    )
    watchdog_us: int = setting(
        200_000,
        "A queue that is paused so long drops its frames; 0 turns the watchdog off.",
        unit="microseconds",
        minimum=0,
        maximum=10**9,
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` if the thresholds of ECN are out of order."""
        if self.ecn_min_bytes > self.ecn_max_bytes:
            raise ConfigError(
                "ecn_min_bytes: it lies above ecn_max_bytes; lower the one, or raise the other"
            )

    @property
    def lossless(self) -> set[int]:
        """The priorities with PFC."""
        return set(map(int, self.pfc))

    def needed_headroom_bytes(self, rate_bps: int, delay_ns: int, frame_bytes: int) -> int:
        """Return the most that can arrive after a port has decided to pause (802.1Qbb annex O)."""
        on_wire = math.ceil((2 * delay_ns + self.response_ns) * rate_bps / 8e9)
        return on_wire + _FRAMES_IN_HEADROOM * frame_bytes + PAUSE_WIRE_BYTES

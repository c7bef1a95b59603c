"""The settings of switches, and the headroom that a link needs."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, fields
from typing import Any

from emulator.fabric.state import PAUSE_WIRE_BYTES
from emulator.wire.frames import DSCPS, PRIORITIES, USUAL_PRIORITIES
from kvlane.base.settings.config import BYTES, setting
from kvlane.errors import ConfigError
from kvlane.limits import MAX_SWITCH_BUFFER_BYTES

_MOST = MAX_SWITCH_BUFFER_BYTES
_FRAMES_IN_HEADROOM = 3
PROFILES: dict[str, dict[str, object]] = {
    "none": {},
    "sonic": {
        "pfc": "3,4",
        "dscp_map": "0-63=1,3=3,4=4,5=2,8=0,46=5,48=6",
        "weights": "14,14,14,15,15,14,14,0",
        "ecn_min_bytes": 1 << 20,
        "ecn_max_bytes": 2 << 20,
        "ecn_probability": 0.05,
        "buffer_bytes": 16 << 20,
        "headroom_pool_bytes": 4 << 20,
    },
}
"""SONiC's are those of its qos_config.j2. The buffers differ by chip, and are a Tomahawk's."""
_MAP_ENTRY = re.compile(r"(\d{1,2})(?:-(\d{1,2}))?[=:]([0-7])", re.ASCII)
_MOST_WEIGHT = 255


def with_texts(switch: Any) -> Any:
    """Return a user's mapping with its profile's values, and with the texts that settings take."""
    if not isinstance(switch, dict):
        return switch
    switch = PROFILES.get(str(switch.get("profile")).strip().lower(), {}) | switch
    if (pfc := switch.get("pfc")) is False or pfc == "off":
        switch["pfc"] = []
    elif isinstance(pfc, int | list | tuple):
        switch["pfc"] = list(map(str, [pfc] if isinstance(pfc, int) else pfc))
    if isinstance(weights := switch.get("weights"), list | tuple):
        switch["weights"] = ",".join(map(str, weights))
    if isinstance(entries := switch.get("dscp_map"), dict):
        switch["dscp_map"] = ",".join(f"{dscps}={to}" for dscps, to in entries.items())
    if isinstance(by_rate := switch.get("ecn_by_gbps"), dict):
        usual = {
            each.name: switch[each.name] for each in fields(EcnSettings) if each.name in switch
        }
        switch["ecn_by_gbps"] = {
            str(gbps): usual | each if isinstance(each, dict) else each
            for gbps, each in by_rate.items()
        }
    return switch


def _priorities_in(dscp_map: str) -> list[int]:
    priorities = list(USUAL_PRIORITIES)
    for entry in filter(None, dscp_map.replace(" ", "").split(",")):
        found = _MAP_ENTRY.fullmatch(entry)
        if not found or not (first := int(found[1])) <= (last := int(found[2] or first)) < DSCPS:
            raise ConfigError(
                f"{entry[:40]!r} maps no DSCP of 0 to 63 to a priority of 0 to 7; write 26=3, or "
                f"0-63=1"
            )
        priorities[first : last + 1] = [int(found[3])] * (last + 1 - first)
    return priorities


def _weights_in(text: str) -> list[int]:
    words = text.replace(",", " ").split() or ["0"] * PRIORITIES
    are_numbers = all(re.fullmatch("[0-9]{1,3}", word) for word in words)
    if len(words) != PRIORITIES or not are_numbers or max(map(int, words)) > _MOST_WEIGHT:
        raise ConfigError(f"{text[:40]!r} are no weights; write eight numbers of 0 to 255")
    return list(map(int, words))


@dataclass(frozen=True, slots=True, kw_only=True)
class EcnSettings:
    """The marking of a port."""

    ecn_min_bytes: int = setting(
        100_000, "Queue at which marking begins.", unit=BYTES, minimum=0, maximum=_MOST
    )
    ecn_max_bytes: int = setting(
        400_000, "Queue above which all frames are marked.", unit=BYTES, minimum=0, maximum=_MOST
    )
    ecn_probability: float = setting(
        0.2, "Chance of a mark at ecn_max_bytes.", minimum=0, maximum=1
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` if the thresholds are out of order."""
        if self.ecn_min_bytes > self.ecn_max_bytes:
            raise ConfigError(
                "ecn_min_bytes: it lies above ecn_max_bytes; lower the one, or raise the other"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class SwitchSettings(EcnSettings):
    """The buffer, PFC and ECN of every switch."""

    profile: str = setting(
        "none", "Other defaults for the keys of this section.", choices=tuple(PROFILES)
    )
    pfc: tuple[str, ...] = setting(
        ("3",),
        "The lossless priorities of switches and NICs, or off. Eight values of 0 or 1 are a mask, "
        "as for mlnx_qos.",
        choices=tuple(map(str, range(PRIORITIES))),
    )
    dscp_map: str = setting(
        "",
        "Priorities of DSCPs in switches and NICs, such as 0-63=1,3=3; later entries count. Any "
        "other DSCP is divided by 8.",
        check=_priorities_in,
        separator=",",
    )
    weights: str = setting(
        "",
        "The share of each of the eight priorities in a port (DWRR). Those with 0 are strict and "
        "come first; without weights all are.",
        check=_weights_in,
        separator=",",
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
    headroom_pool_bytes: int = setting(
        0,
        "Headroom that all ports share, each up to headroom_bytes (SONiC's xoff of a pool); with 0 "
        "each has its own.",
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
    ecn_by_gbps: Mapping[str, EcnSettings] = setting(
        {},
        "Other values of the ecn keys for the ports of a rate: {400: {ecn_max_bytes: 6MB}}.",
    )
    watchdog_us: int = setting(
        200_000,
        "A queue that is paused so long drops its frames; 0 turns the watchdog off.",
        unit="microseconds",
        minimum=0,
        maximum=10**9,
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` for a wrong mask, or wrong thresholds or rates of ECN."""
        EcnSettings.validate(self)
        if len(set(self.pfc)) < len(self.pfc) and not self._is_mask:
            raise ConfigError(
                f"pfc: it has {len(self.pfc)} values, and some repeat; list each priority once, "
                f"or write a mask of {PRIORITIES} values of 0 or 1"
            )
        for gbps in self.ecn_by_gbps:
            if not re.fullmatch(r"[0-9]{1,5}(\.[0-9]{1,3})?", gbps):
                raise ConfigError(f"ecn_by_gbps: {gbps[:40]!r} is no rate; write one such as 100")

    @property
    def _is_mask(self) -> bool:
        return len(self.pfc) == PRIORITIES and set(self.pfc) <= {"0", "1"}

    @property
    def lossless(self) -> set[int]:
        """The priorities with PFC."""
        if self._is_mask:
            return {priority for priority, bit in enumerate(self.pfc) if bit == "1"}
        return set(map(int, self.pfc))

    @property
    def priority_of(self) -> list[int]:
        """The priority of each DSCP."""
        return _priorities_in(self.dscp_map)

    @property
    def weight_of(self) -> list[int]:
        """The weight of each priority."""
        return _weights_in(self.weights)

    def dscps_of(self, priorities: Collection[int]) -> list[int]:
        """Return the DSCPs that have one of these priorities."""
        return [dscp for dscp, priority in enumerate(self.priority_of) if priority in priorities]

    def ecn_at(self, rate_bps: int) -> EcnSettings:
        """Return the marking of a port with this rate."""
        listed = {round(float(gbps) * 1e9): each for gbps, each in self.ecn_by_gbps.items()}
        return listed.get(rate_bps, self)

    def needed_headroom_bytes(self, rate_bps: int, delay_ns: int, frame_bytes: int) -> int:
        """Return the most that can arrive after a port has decided to pause (802.1Qbb annex O)."""
        on_wire = math.ceil((2 * delay_ns + self.response_ns) * rate_bps / 8e9)
        return on_wire + _FRAMES_IN_HEADROOM * frame_bytes + PAUSE_WIRE_BYTES

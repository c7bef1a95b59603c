"""The parameters of DCQCN, under the names and in the units of ConnectX's ``mlxconfig``."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from kvlane.base.settings.config import load_mapping, setting
from kvlane.errors import ConfigError

_US, _MBPS, _MOST = "microseconds", "Mb/s", 1_000_000
_PRESETS = {
    "default": {},
    "tuned": {"rpg_ai_rate": 20, "rpg_hai_rate": 200, "rpg_min_rate": 1000},
}
"""The tuned values are those of Li et al., HPCC, SIGCOMM 2019, for 100 Gb/s."""
DCQCN_DOC = (
    "Parameters of congestion control: default, tuned, or some of ConnectX's, such as "
    "tuned,rpg_time_reset=100."
)


def _count(default: int, doc: str, unit: str = "", least: int = 1, most: int = _MOST) -> int:
    return setting(default, doc, unit=unit, minimum=least, maximum=most)


@dataclass(frozen=True, slots=True)
class DcqcnSettings:
    """Congestion control, with ConnectX's defaults."""

    initial_alpha_value: int = _count(1023, "Alpha at the first CNP, of 1024.", most=1023)
    dce_tcp_g: int = _count(1019, "Each step leaves this part of alpha, of 1024.", most=1023)
    dce_tcp_rtt: int = _count(1, "Time between two steps of alpha.", _US)
    rate_reduce_monitor_period: int = _count(4, "Least time between two cuts.", _US, 0)
    rpg_gd: int = _count(11, "A cut takes alpha, of 1024, divided by 2 to this power.", "", 10, 15)
    rpg_min_dec_fac: int = _count(50, "A cut leaves at least this part.", "percent", 1, 100)
    rpg_min_rate: int = _count(1, "Lowest rate.", _MBPS)
    clamp_tgt_rate: int = _count(0, "With 1, each cut makes the rate the target.", "", 0, 1)
    clamp_tgt_rate_after_time_inc: int = _count(
        1, "With 1, a cut after an increase by time does so.", "", 0, 1
    )
    rpg_time_reset: int = _count(300, "Time between two increases.", _US)
    rpg_byte_reset: int = _count(32_767, "Data between two increases.", "64 bytes")
    rpg_threshold: int = _count(1, "Increases of fast recovery.", most=31)
    rpg_ai_rate: int = _count(5, "Step of the additive increase.", _MBPS)
    rpg_hai_rate: int = _count(50, "Step of the hyper increase.", _MBPS)
    min_time_between_cnps: int = _count(4, "Least time between two CNPs of a queue pair.", _US, 0)
    cnp_dscp: int = _count(48, "DSCP of CNPs.", "", 0, 63)

    def write_into(self, record: Any) -> None:
        """Copy the parameters that a ``DCQCN`` record has."""
        for name, value in asdict(self).items():
            if name in record.dtype.names:
                record[name] = value


def parse_dcqcn(text: str) -> DcqcnSettings:
    """Read a preset and pairs ``name=value``, joined by commas; or raise ``ConfigError``."""
    values: dict[str, object] = {}
    for part in filter(None, map(str.strip, text.lower().split(","))):
        name, is_pair, value = map(str.strip, part.partition("="))
        if not is_pair and name not in _PRESETS:
            raise ConfigError(f"{part[:40]!r} is unknown; write default, tuned or NAME=VALUE")
        values |= {name: value} if is_pair else _PRESETS[name]
    return load_mapping(DcqcnSettings, values, "dcqcn")

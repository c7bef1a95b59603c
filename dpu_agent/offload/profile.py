"""Device profiles: the steps that an agent offers as jobs, with their limits and rates."""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from kvlane.base.settings.config import load_file, setting
from kvlane.base.text.shown_values import shown
from kvlane.codecs.steps import ALGORITHMS, KEY_BYTES, TAG_BYTES
from kvlane.control.v1.control_pb2 import OffloadOperation
from kvlane.errors import ConfigError

_FOLDER = Path(__file__).with_name("profiles")
Way = tuple[str, bool]
"""An algorithm, and True for its undoing."""


@dataclass(frozen=True, slots=True)
class AlgorithmRates:
    """The rates of one algorithm, in 10^9 bytes a second; 0 means that the device lacks it."""

    forward: float = setting(0.0, "Encrypt, compress, quantise or sum.", minimum=0.0, maximum=1e6)
    undo: float = setting(0.0, "The inverse.", minimum=0.0, maximum=1e6)


@dataclass(frozen=True, slots=True)
class DeviceProfile:
    """The offload accelerators of one kind of device."""

    name: str = setting("unnamed", "The device's name.")
    max_buffer_mib: int = setting(16, "The largest buffer of a job.", minimum=1, maximum=1024)
    gb_per_s: Mapping[str, AlgorithmRates] = setting({}, "The rates, by algorithm.")

    def validate(self) -> None:
        """Raise ``ConfigError`` for an unknown algorithm."""
        if unknown := sorted(self.gb_per_s.keys() - set(ALGORITHMS)):
            raise ConfigError(f"unknown algorithm {unknown[0]!r}; use {', '.join(ALGORITHMS)}")


class Accelerators:
    """A profile's accelerators, which all lanes share. Any thread may call."""

    def __init__(self, profile: str, *, model_rates: bool) -> None:
        """``profile`` is a shipped profile's name, or a file."""
        shipped = {path.stem: path for path in _FOLDER.glob("*.yaml")}
        if profile not in shipped and profile != "-" and not os.path.exists(profile):
            raise ConfigError(
                f"offload.profile: {shown(profile)} is neither a profile nor a file; name one of "
                f"{', '.join(sorted(shipped))}, or a file that exists"
            )
        loaded = load_file(DeviceProfile, shipped.get(profile, profile), "offload.profile")
        self.name, self.max_buffer_bytes = loaded.name, loaded.max_buffer_mib << 20
        self.bytes_per_s: dict[Way, float] = {
            (name, undo): 1e9 * rate
            for name, rates in loaded.gb_per_s.items()
            for undo, rate in ((False, rates.forward), (True, rates.undo))
            if rate
        }
        self.model_rates = model_rates
        self._free_at_s: dict[Way, float] = defaultdict(float)
        self._lock = threading.Lock()

    def add_ways(self, ways: Iterable[Way]) -> None:
        """Offer steps that run on the cores, and so have no modelled rate."""
        self.bytes_per_s |= dict.fromkeys(ways, 0.0)

    def operations(self) -> list[OffloadOperation]:
        """Describe each accelerator for GetCapabilities."""
        return [
            OffloadOperation(
                algorithm=name,
                undo=undo,
                max_buffer_bytes=self.max_buffer_bytes,
                key_bytes=KEY_BYTES.get(name, 0),
                tag_bytes=TAG_BYTES if name in KEY_BYTES else 0,
                bytes_per_second=round(rate),
            )
            for (name, undo), rate in self.bytes_per_s.items()
        ]

    def occupy(self, ways: Iterable[Way], nbytes: int, begun_s: float) -> float:
        """Book the modelled accelerators one after the other; return the seconds left to wait."""
        if not self.model_rates:
            return 0.0
        with self._lock:
            for way in filter(self.bytes_per_s.get, ways):
                begun_s = max(begun_s, self._free_at_s[way]) + nbytes / self.bytes_per_s[way]
                self._free_at_s[way] = begun_s
        return begun_s - time.monotonic()

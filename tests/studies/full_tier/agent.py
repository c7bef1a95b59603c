"""A private agent with an SSD tier in a temporary folder."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane_tools.bench.workload import PCIE, driver_config, new_directories

PATIENT_DRIVER = replace(
    driver_config(PCIE, 32), spin_us=0, operation_timeout_ms=120_000, control_timeout_ms=60_000
)
"""A stall of the tier must become a figure, not an error."""


@dataclass(frozen=True, slots=True)
class TierShape:
    """The sizes and settings of such an agent."""

    memory_bytes: int
    tier_bytes: int
    """The capacity for data. Parity comes on top."""
    data_directories: int = 1
    parity: int = 0
    settings: tuple[str, ...] = ()
    """More settings, each as ``name=value``."""

    @contextmanager
    def started(self) -> Iterator[EmulatedAgent]:
        """Run the agent, and remove its files afterwards."""
        with tempfile.TemporaryDirectory(prefix="kvlane-bench-") as folder:
            options = parse_emulated("emulated:?" + "&".join((f"link={PCIE}", *self.settings)))
            options = replace(
                options,
                capacity=self.memory_bytes,
                nvme=new_directories(Path(folder), self.data_directories + self.parity),
                nvme_capacity=self.tier_bytes // self.data_directories,
                nvme_write_out_ms=0,
                settings=(*options.settings, f"nvme.parity={self.parity}"),
            )
            with closing(EmulatedAgent(options)) as agent:
                yield agent

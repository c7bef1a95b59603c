"""Held: a closed connection gives its memory back at once, and waits for no garbage collector."""

from __future__ import annotations

import pytest

from tests.support.programs import output_of

STAGING_BYTES = 128 << 20

PROGRAM = """
import gc, sys
from pathlib import Path
import host_driver
from host_driver.emulated import EmulatedAgent, EmulatedOptions

def mapped():
    # Only writable memory counts: a thread's new malloc arena reserves 64 MiB without access.
    rows = [line.split() for line in Path("/proc/self/maps").read_text().splitlines()]
    ranges = [row[0].split("-") for row in rows if "w" in row[1]]
    return sum(int(end, 16) - int(start, 16) for start, end in ranges)

link, staging = sys.argv[1], int(sys.argv[2])
config = host_driver.DriverConfig(device_options={"link": link}, staging_bytes=staging)
agent = EmulatedAgent(EmulatedOptions(capacity=16 << 20, link=link))
gc.disable()
closed, before = [], 0
for number in range(5):
    dpu = host_driver.connect_sync(agent.control, config=config)
    dpu.store([bytes([number]) * 32], [b"x" * 4096])
    dpu.close()
    closed.append(dpu)  # as programs do that keep it in an attribute
    before = before or mapped()
print(max(0, mapped() - before) // staging)
agent.close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
def test_staging_is_given_back_without_the_collector(link: str) -> None:
    assert output_of(PROGRAM, link, str(STAGING_BYTES)) == "0\n"

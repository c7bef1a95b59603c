"""An agent that all tests of published faults share; those that hurt one start their own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from tests.support.driver.driver_calls import BLOCK, start_agent


@pytest.fixture(scope="session")
def agent() -> Iterator[EmulatedAgent]:
    """With room for every block of these tests; each has a namespace of its own."""
    started = start_agent(EmulatedOptions(capacity=32 << 20, block_bytes=BLOCK))
    yield started
    started.close()

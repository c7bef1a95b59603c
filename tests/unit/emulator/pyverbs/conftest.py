"""Keeps the addresses of the machine out of the GID tables, whose rows these tests count."""

import pytest

from emulator.devices import fabric


@pytest.fixture(autouse=True)
def machine_without_addresses(monkeypatch):
    monkeypatch.setattr(fabric, "machine_addresses", list)

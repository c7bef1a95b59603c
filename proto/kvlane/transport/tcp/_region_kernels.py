"""Check keys and ranges against a device's regions, and translate the addresses of its window.

A mapping is a region whose key is its first address in the window.
"""

from __future__ import annotations

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_TCP_REGIONS
from kvlane.transport.tcp.records import Device, Range, range_at

WINDOW_START = 1 << 62
"""The window reaches from here to the largest signed word."""
ROW_BITS = 44
"""Each row of the table of mappings owns the addresses that differ only in these low bits."""


@kernel
def _row_of(address: int) -> int:
    return (address - WINDOW_START) >> ROW_BITS


@kernel
def _region_of(device: Device, key: int) -> Range:
    """The only region or mapping that can have this key."""
    if key >= WINDOW_START and _row_of(key) < device.mapping_rows:
        return range_at(device.mappings, _row_of(key))
    return range_at(device.regions, key & (MAX_TCP_REGIONS - 1))


@kernel
def is_registered(device: Device, key: int) -> bool:
    return bool(key != 0 and _region_of(device, key).key == key)


@kernel
def allows(device: Device, key: int, address: int, length: int, access: int) -> bool:
    """Whether a range lies in a region with this access. An empty one needs no region."""
    if length == 0:
        return True
    region = _region_of(device, key)
    if not is_registered(device, key) or region.access & access != access:
        return False
    return bool(address >= region.address and address - region.address <= region.length - length)


@kernel
def resolve(device: Device, key: int, address: int) -> tuple[int, Address[bytes]]:
    """Translate a request's key and address into those for ``allows``, which must follow."""
    if key != device.window_key:
        return key if key < WINDOW_START else 0, Address(address)
    if address < WINDOW_START or _row_of(address) >= device.mapping_rows:
        return 0, NULL
    mapping = range_at(device.mappings, _row_of(address))
    return mapping.key, mapping.address + (address - mapping.key)

"""The names of an InfiniBand port. Its packets stay RoCEv2, between virtual GIDs.

A LID is the UDP port of the device's socket less 16,384, so runs on one address share a subnet
without a subnet manager.
"""

from __future__ import annotations

from emulator.wire.bth import DEFAULT_PKEY

ETHERNET = "ethernet"
INFINIBAND = "infiniband"
LINK_LAYERS = (ETHERNET, INFINIBAND)
PKEYS = (DEFAULT_PKEY, 0x8001, 0x8002)
"""The P_Key table: three partitions, with full membership."""
SM_LID = 1
GID_ROWS = 8
MAX_SL = 15
MAX_LID = 0xBFFF
"""Higher LIDs are for multicast."""
LID_OFFSET = 0xFFFF - MAX_LID
_GID_START = bytes.fromhex("fe80000000000000 02006b766d00")
"""The default subnet prefix, and the start of a locally administered port GUID."""
_UDP_PORT = slice(8, 10)
"""The place of the socket's port in a virtual GID."""


def lid_of(wire_gid: bytes) -> int:
    """Return the LID of the port with a virtual GID, or 0 if its UDP port is too low for one."""
    return max(0, int.from_bytes(wire_gid[_UDP_PORT], "big") - LID_OFFSET)


def port_gid(lid: int) -> bytes:
    """Return the GID that programs see on the port with a LID. No socket has it."""
    return _GID_START + lid.to_bytes(2, "big")


def wire_gid_of(lid: int, own_wire_gid: bytes) -> bytes:
    """Return the virtual GID of the port with a unicast LID, in the subnet of another port."""
    gid = bytearray(own_wire_gid)
    gid[_UDP_PORT] = (lid + LID_OFFSET).to_bytes(2, "big")
    return bytes(gid)

"""Scapy layers for RoCEv2 and for capsules; docs/reference/fixtures.md has examples.

Scapy is under the GPL. It is optional, and no other module of kvlane imports this package.
"""

from importlib.util import find_spec

if find_spec("scapy") is None:
    raise ModuleNotFoundError("scapy is missing; install kvlane[pcap]", name="scapy")

from emulator.scapy.capsules import (
    CapsuleDescriptor,
    CapsuleResult,
    CommandCapsule,
    ResponseCapsule,
)
from emulator.scapy.reading import bind, capsules_of, dissect, read_capture, unbind
from emulator.scapy.roce import (
    AETH,
    BTH,
    CNP,
    DETH,
    FETH,
    IETH,
    IMMDT,
    MAD,
    RETH,
    AtomicAckETH,
    AtomicETH,
)

__all__ = [
    "AETH",
    "BTH",
    "CNP",
    "DETH",
    "FETH",
    "IETH",
    "IMMDT",
    "MAD",
    "RETH",
    "AtomicAckETH",
    "AtomicETH",
    "CapsuleDescriptor",
    "CapsuleResult",
    "CommandCapsule",
    "ResponseCapsule",
    "bind",
    "capsules_of",
    "dissect",
    "read_capture",
    "unbind",
]

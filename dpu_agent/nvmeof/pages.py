"""The data of Identify and Get Log Page."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from hashlib import blake2b
from ipaddress import ip_address

from dpu_agent.config.nvmeof import DISCOVERY_NQN, RDMA, PortAddress
from dpu_agent.nvmeof import limits
from dpu_agent.nvmeof.namespace_values import Values
from dpu_agent.nvmeof.subsystem import Controller, Subsystem
from dpu_agent.nvmeof.wire import COMMAND, NEW_CONTROLLER, Admin, Kv
from kvlane.base.system.release import installed_release

PAGE_BYTES = 4096
KV_COMMAND_SET = 1
VERSION = 0x2_00_00
_ENTRY_BYTES = 1024
_ADMIN_ENTRIES = 32


def _page(*fields: tuple[int, str, object], nbytes: int = PAGE_BYTES) -> bytes:
    """Lay out fields, each as its offset, its format for ``struct`` and its value."""
    page = bytearray(nbytes)
    for offset, kind, value in fields:
        struct.pack_into("<" + kind, page, offset, value)
    return bytes(page)


def _digest(*names: str) -> bytes:
    return blake2b("\0".join(names).encode(), digest_size=16).digest()


def controller_page(controller: Controller, port: PortAddress) -> bytes:
    """Identify Controller (Base 5.17.2.1)."""
    subsystem, is_rdma = controller.subsystem, port.transport == RDMA
    capsule_bytes = COMMAND.size + (0 if is_rdma else limits.IN_CAPSULE_BYTES)
    return _page(
        (4, "20s", _digest(subsystem.nqn).hex().encode()),  # SN
        (24, "40s", b"kvlane".ljust(40)),  # MN
        (64, "8s", installed_release().encode().ljust(8)),  # FR
        (76, "B", 0b11),  # CMIC: several ports and controllers
        (77, "B", (limits.MAX_VALUE_BYTES // PAGE_BYTES).bit_length() - 1),  # MDTS
        (78, "H", controller.id),
        (80, "I", VERSION),
        (96, "I", 0b100_0001),  # CTRATT: host ids of 128 bits; any command keeps alive
        (111, "B", 2 if controller.discovers else 1),  # CNTRLTYPE
        (259, "B", limits.MAX_EVENT_REQUESTS - 1),  # AERL
        (260, "B", 0b11),  # FRMW: one slot, read only
        (261, "B", 0b100 if controller.discovers else 0b110),  # LPA: offsets; the effects log
        (320, "H", 10),  # KAS, in 100 ms
        (512, "H", 0x4466),  # SQES and CQES
        (514, "H", limits.MAX_QUEUE_ENTRIES),  # MAXCMD
        (516, "I", 0 if controller.discovers else max(subsystem.namespaces)),  # NN
        (536, "I", 0b101 if is_rdma else 1 << 21 | 1 << 20 | 1),  # SGLS
        (768, "256s", (DISCOVERY_NQN if controller.discovers else subsystem.nqn).encode()),
        (1792, "I", capsule_bytes // 16),  # IOCCSZ
        (1796, "I", 1),  # IORCSZ
        (1803, "B", 1),  # MSDBD
    )


def kv_namespace_page(subsystem: Subsystem, values: Values) -> bytes:
    """Identify Namespace of the Key Value command set (KV 4.1.5.1)."""
    facts = subsystem.facts
    return _page(
        (0, "Q", facts.capacity_bytes),  # NSZE
        (8, "H", limits.MAX_NVME_KEY_BYTES),  # NVIDIA's sample has both limits here
        (10, "I", facts.value_bytes),
        (26, "B", 1),  # NMIC: shared
        (48, "16s", _digest(subsystem.nqn, values.name)),  # NGUID
        (72, "H", limits.MAX_NVME_KEY_BYTES),  # KV format 0
        (76, "I", facts.value_bytes),
    )


def block_namespace_page(subsystem: Subsystem, values: Values) -> bytes:
    """Identify Namespace of the NVM command set, which has no use for a Key Value namespace.

    DOCA reads the NGUID here, and NVIDIA's sample device describes logical blocks beside it.
    """
    blocks = subsystem.facts.capacity_bytes // PAGE_BYTES
    return _page(
        (0, "Q", blocks),  # NSZE
        (8, "Q", blocks),  # NCAP
        (30, "B", 1),  # NMIC: shared
        (104, "16s", _digest(subsystem.nqn, values.name)),  # NGUID
        (130, "B", PAGE_BYTES.bit_length() - 1),  # LBADS of format 0
    )


def descriptors_page(subsystem: Subsystem, values: Values) -> bytes:
    """The namespace's NGUID and command set (Base 5.17.2.3)."""
    return b"\2\x10\0\0" + _digest(subsystem.nqn, values.name) + bytes([4, 1, 0, 0, KV_COMMAND_SET])


def independent_namespace_page() -> bytes:
    """A shared namespace that is ready (Base 5.17.2.8)."""
    return _page((1, "B", 1), (14, "B", 1))


def effects_page(opcodes: Iterable[int]) -> bytes:
    """The admin commands and these I/O commands, with their effects (Base 5.16.1.6)."""
    admin = ((4 * opcode, "I", 1) for opcode in Admin)
    io = ((1024 + 4 * each, "I", 3 if each in (Kv.STORE, Kv.DELETE) else 1) for each in opcodes)
    return _page(*admin, *io)


def discovery_page(controller: Controller, reached: PortAddress) -> bytes:
    """The subsystem's ports, if the host may use a namespace (Base 5.16.1.23)."""
    subsystem, entries = controller.subsystem, []
    for number, port in enumerate(subsystem.ports, 1):
        host = reached.host if ip_address(port.host).is_unspecified else port.host
        is_rdma = port.transport == RDMA
        entry = _page(
            (0, "B", 1 if is_rdma else 3),  # TRTYPE
            (1, "B", 2 if ":" in host else 1),  # ADRFAM
            (2, "B", 2),  # SUBTYPE: an NVM subsystem
            (4, "H", number),
            (6, "H", NEW_CONTROLLER),
            (8, "H", _ADMIN_ENTRIES),
            (32, "32s", str(port.port).encode().ljust(32)),
            (256, "256s", subsystem.nqn.encode()),
            (512, "256s", host.encode().ljust(256)),
            (768, "3s", b"\1\4\1" * is_rdma),  # reliable connected, RoCEv2, RDMA CM
            nbytes=_ENTRY_BYTES,
        )
        entries += [entry] if subsystem.namespaces_of(controller.host_nqn) else []
    return _page((0, "Q", 1), (8, "Q", len(entries)), nbytes=_ENTRY_BYTES) + b"".join(entries)

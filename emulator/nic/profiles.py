"""The kinds of device that ``kvlane run`` can present."""

from __future__ import annotations

from dataclasses import dataclass, replace

from emulator.roce.state import MAX_RD_ATOMIC, MAX_SGE


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceProfile:
    """The identity, the limits and the strictness of a device."""

    name: str
    """The device's name, without its index."""
    vendor_id: int
    vendor_part_id: int
    max_wr: int
    max_cqe: int
    max_sge: int
    max_rd_atomic: int
    gid_rows: int = 0
    """The length of the GID table; 0 for one that just fits."""
    has_roce_v1: bool = False
    """Whether each address has a row for RoCE v1 before that for v2."""
    is_strict: bool = False
    """Whether depths are exact, only polling frees sends, and the rules of mlx5 hold."""
    has_engines: bool = False
    """Whether it has indirect memory keys, with AES-XTS and signatures."""


SOFT_ROCE = DeviceProfile(
    name="kvlane",
    vendor_id=0x026B76,  # a locally administered OUI, which no real vendor has
    vendor_part_id=1,
    max_wr=(1 << 20) - 1,
    max_cqe=(1 << 20) - 1,  # libfabric asks for 262,144; unused entries take no memory
    max_sge=MAX_SGE,
    max_rd_atomic=MAX_RD_ATOMIC,
)
CONNECTX = DeviceProfile(
    name="mlx5_",
    vendor_id=0x02C9,
    vendor_part_id=4119,
    max_wr=32768,
    max_cqe=(1 << 22) - 1,
    max_sge=30,
    max_rd_atomic=16,
    gid_rows=256,
    has_roce_v1=True,
    is_strict=True,
)
"""The figures are those of ``ibv_devinfo -v`` on a ConnectX-5, in open-mpi/ompi pull 6137.
The GID table is that of Mellanox/k8s-rdma-shared-dev-plugin issue 164 and NVIDIA/nccl issue 1573.
"""
BLUEFIELD_3 = replace(CONNECTX, vendor_part_id=0xA2DC, has_engines=True)

LENIENT = "soft-roce"
PROFILES = {LENIENT: SOFT_ROCE, "connectx": CONNECTX, "bluefield-3": BLUEFIELD_3}

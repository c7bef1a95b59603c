"""The memory that this process may lock, as Linux's ``ib_umem_get`` sees it."""

from __future__ import annotations

import re
import resource
from pathlib import Path

from kvlane.base.system.processors import text_of

_CAP_IPC_LOCK = 1 << 14
_ALL_USERS = str(2**32 - 1)


def has_ipc_lock(root: Path = Path("/")) -> bool:
    """Return whether CAP_IPC_LOCK lifts the limit. It does not within a user namespace."""
    effective = re.search(r"^CapEff:\s*(\w+)", text_of(root / "proc/self/status"), re.MULTILINE)
    users = text_of(root / "proc/self/uid_map").split() or [_ALL_USERS]
    return bool(effective and int(effective[1], 16) & _CAP_IPC_LOCK and _ALL_USERS in users)


def has_emulated_devices(root: Path = Path("/")) -> bool:
    """Return whether the RDMA devices are those of ``kvlane run``, which pin nothing."""
    devices = root.glob("sys/class/infiniband/*")
    return {text_of(each / "hca_type") for each in devices} == {"kvlane"}


def lock_limit_bytes(root: Path = Path("/")) -> int | None:
    """Return the limit; None if there is none, or if it does not bind this process."""
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    return None if limit_bytes == resource.RLIM_INFINITY or has_ipc_lock(root) else limit_bytes

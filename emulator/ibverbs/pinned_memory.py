"""``PinnedMemory`` holds registrations to ``ulimit -l``, as Linux's ``ib_umem_get`` does."""

from __future__ import annotations

import errno
import mmap
import re
import resource
import threading
from collections import Counter
from pathlib import Path

from emulator.findings.ledger import Findings, Reason
from emulator.ibverbs.requests import ExplainedError

_CAP_IPC_LOCK = 1 << 14
_ALL_USERS = str(2**32 - 1)


def pinned_bytes(address: int, length: int) -> int:
    """Return the bytes of the whole pages that a range touches."""
    end = address + length
    return end + -end % mmap.PAGESIZE - (address - address % mmap.PAGESIZE)


def _limit_bytes(pid: int) -> int | None:
    """Return a process's limit. CAP_IPC_LOCK lifts it, but not within a user namespace."""
    try:
        limit_bytes, _ = resource.prlimit(pid, resource.RLIMIT_MEMLOCK)
        status = Path(f"/proc/{pid}/status").read_bytes()
        users = Path(f"/proc/{pid}/uid_map").read_text().split()
    except OSError:
        return None
    effective = re.search(rb"^CapEff:\s*(\w+)", status, re.MULTILINE)
    is_exempt = effective and int(effective[1], 16) & _CAP_IPC_LOCK and _ALL_USERS in users
    return None if is_exempt or limit_bytes == resource.RLIM_INFINITY else limit_bytes


class PinnedMemory:
    """The registered bytes of each process, over all its devices. Overlaps count twice."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._lock = threading.Lock()
        self._bytes = Counter[int]()

    def add(self, pid: int, nbytes: int) -> None:
        """Count more bytes, or fewer; fail with ENOMEM and a finding beyond the limit."""
        limit_bytes = _limit_bytes(pid) if nbytes > 0 else None
        with self._lock:
            before = self._bytes[pid]
            if limit_bytes is None or before + nbytes <= limit_bytes:
                self._bytes += Counter({pid: nbytes})
                return
        cause = (
            f"reg_mr would pin {nbytes} bytes beside {before}, but ulimit -l allows {limit_bytes}"
        )
        remedy = "raise that limit, or register less"
        self._findings.add(Reason("memlock", cause, remedy), f"process {pid}")
        raise ExplainedError(errno.ENOMEM, cause)

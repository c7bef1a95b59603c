"""``PinnedMemory`` holds registrations to ``--memlock``, as Linux does to ``ulimit -l``."""

from __future__ import annotations

import errno
import mmap
import threading
from collections import Counter

from emulator.devices.config import UNLIMITED
from emulator.findings.ledger import Findings
from emulator.findings.reasons import Act, Reason
from emulator.ibverbs.requests import ORIGIN, ExplainedError


def pinned_bytes(address: int, length: int) -> int:
    """Return the bytes of the whole pages that a range touches."""
    end = address + length
    return end + -end % mmap.PAGESIZE - (address - address % mmap.PAGESIZE)


class PinnedMemory:
    """The registered bytes of each process, over all its devices. Overlaps count twice."""

    def __init__(self, findings: Findings, limit_bytes: int) -> None:
        self._findings = findings
        self._limit_bytes = limit_bytes
        self._lock = threading.Lock()
        self._bytes = Counter[int]()

    def add(self, pid: int, nbytes: int) -> None:
        """Count more bytes, or fewer; fail with a finding beyond the limit."""
        limit_bytes = self._limit_bytes
        with self._lock:
            before = self._bytes[pid]
            if limit_bytes == UNLIMITED or nbytes <= 0 or before + nbytes <= limit_bytes:
                self._bytes += Counter({pid: nbytes})
                return
        cause = (
            f"reg_mr would pin {nbytes} bytes beside {before}, but --memlock allows {limit_bytes}"
        )
        remedy = "raise that limit, or register less"
        self._findings.add(
            Reason("memlock", cause, remedy, (Act("called", ORIGIN.get()),)), f"process {pid}"
        )
        raise ExplainedError(errno.ENOMEM if limit_bytes else errno.EPERM, cause)

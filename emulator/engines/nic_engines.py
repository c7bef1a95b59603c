"""``NicEngines`` owns the mkeys and keys of a NIC, and joins them to its transport engine."""

from __future__ import annotations

import ctypes
import errno
from typing import Any, NamedTuple

import numpy as np

from emulator.engines import state
from emulator.engines._use_kernels import USE
from emulator.engines.keys import DekTable
from emulator.engines.state import BadField, MkeyFlags
from emulator.roce.engine import RoceEngine
from emulator.roce.state import CANCELLED, MR_MKEY
from kvlane.kernels.native.records import Address, Function
from kvlane.kernels.native.symbols import ISAL, LIBCRYPTO, library_of
from kvlane.transport.verbs.enums import QpState, WrOpcode
from kvlane.transport.verbs.records import RecordArray, new_records

_FUNCTIONS = {
    LIBCRYPTO: ("EVP_EncryptInit", "EVP_DecryptInit", "EVP_Cipher"),
    ISAL: ("crc16_t10dif", "crc32_ieee", "crc32_iscsi", "crc64_rocksoft_refl"),
}
_WORD_MASK = (1 << 64) - 1


class FieldError(NamedTuple):
    """The result of ``mlx5dv_mkey_check``."""

    part: BadField
    actual: int
    """The value that the NIC has computed."""
    expected: int
    """The value in the field. Both read their bytes as big-endian, also those of a CRC32C."""
    offset: int
    """The start of the block, among the bytes of the domain that has the field."""


class NicEngines:
    """The engines of one transport engine, whose lock each call needs.

    They must be made before its first queue pair. Each refusal is an ``OSError``.
    """

    def __init__(self, engine: RoceEngine, key_import: str) -> None:
        self._engine = engine
        self.deks = DekTable(key_import)
        self._mkeys: dict[int, RecordArray] = {}
        self._tables = {
            "deks": self.deks.table,
            "trial": new_records(state.MKEY, 1),
            "work": np.zeros(3 * state.WORK_BYTES, np.uint8),
            "ring": np.zeros(state.RING_BYTES, np.uint8),
        }
        self._records = new_records(state.ENGINES, 1)
        self._record = self._records[0]
        self._record.nic = engine.address
        for name, table in self._tables.items():
            self._record[name] = table.ctypes.data
        for library, names in _FUNCTIONS.items():
            for name in names:
                self._record[name] = ctypes.cast(library_of(library)[name], ctypes.c_void_p).value
        engine.use_mkeys(Address(self._records.ctypes.data), USE.address, state.INFLOW.itemsize)

    def finish_writes_with(self, context: Address[Any], finish: Address[Function]) -> None:
        """Name the function after which the sources of writes to other processes are free."""
        self._record.memory, self._record.finish_writes = context, finish

    def create_mkey(self, pd: int, flags: int) -> int:
        """Return a new mkey's lkey and rkey in one. A work request configures it."""
        if flags & ~sum(MkeyFlags):
            raise OSError(errno.EOPNOTSUPP, f"the mkey's flags {flags:#x} are not all emulated")
        records = new_records(state.MKEY, 1)
        records.options, records.pd = flags, pd
        key = self._engine.regions.alloc_mkey(pd, records.ctypes.data)
        self._mkeys[key] = records
        return key

    def destroy_mkey(self, key: int) -> None:
        """Free an mkey."""
        assert self._engine.regions.find(key).kind == MR_MKEY
        self._engine.regions.deregister(key)
        del self._mkeys[key]

    def check_mkey(self, key: int) -> FieldError:
        """Return an mkey's first wrong field since the last call."""
        mkey = self._mkeys[key][0]
        part, mkey.bad_field = BadField(int(mkey.bad_field)), BadField.NONE
        values = (mkey.actual, mkey.expected, mkey.bad_offset) if part else (0, 0, 0)
        return FieldError(part, *(int(value) & _WORD_MASK for value in values))

    def pipeline_signatures(self, qp_index: int) -> None:
        """Have a wrong field stop a queue pair in SQD, before its next request with a fence."""
        self._engine.qps.table[qp_index].stops_at_bad_field = 1

    def cancel_sends(self, qp_index: int, wr_id: int) -> int:
        """Turn the waiting requests with this signed ID into no-ops; return their number."""
        qps = self._engine.qps
        qp = qps.table[qp_index]
        if qp.state != QpState.SQD:
            raise OSError(errno.EINVAL, "the queue pair is not in SQD; await IBV_EVENT_SQ_DRAINED")
        waiting = (qps.send_at(qp, position) for position in range(qp.sq_next, qp.sq_tail))
        cancelled = [send for send in waiting if send.wr_id == wr_id and not send.assigned]
        for send in cancelled:
            if (send.opcode, send.mw_key) != (WrOpcode.CONFIGURE_MKEY, CANCELLED):
                send.imm, send.opcode, send.mw_key = send.opcode, WrOpcode.CONFIGURE_MKEY, CANCELLED
                send.num_sge = send.length = 0
        return len(cancelled)

    def spoil_block(self) -> None:
        """Flip a bit in the first signed block of the next message, after its field is made."""
        self._record.spoils += 1

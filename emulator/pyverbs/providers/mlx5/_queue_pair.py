"""Queue pairs of ConnectX devices, which configure mkeys."""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from emulator.nic.profiles import CONNECTX
from emulator.pyverbs._absent import absent_call
from emulator.pyverbs._structure import signed64, text_lines, u32, u64
from emulator.pyverbs.base import PyverbsObject, explained
from emulator.pyverbs.device import Context
from emulator.pyverbs.providers.mlx5 import mlx5_enums as dv
from emulator.pyverbs.providers.mlx5._configuration import Configuration
from emulator.pyverbs.providers.mlx5._refusals import engines_of, require_flags
from emulator.pyverbs.providers.mlx5.mlx5dv_crypto import Mlx5CryptoAttr
from emulator.pyverbs.providers.mlx5.mlx5dv_mkey import (
    Mlx5Mkey,
    Mlx5MkeyConfAttr,
    Mlx5MrInterleaved,
    Mlx5SigBlockAttr,
)
from emulator.pyverbs.qp import BATCH_FAILED, Draft, QPEx, QPInitAttrEx
from emulator.pyverbs.wr import SGE
from kvlane.transport.verbs.enums import QpType

_ALL_OPERATIONS = -1
"""libmlx5 offers each operation, whichever ones a program has asked for."""
_HAS_FLAGS = dv.MLX5DV_QP_INIT_ATTR_MASK_QP_CREATE_FLAGS
_HAS_OPERATIONS = dv.MLX5DV_QP_INIT_ATTR_MASK_SEND_OPS_FLAGS
_SCATTER_FLAGS = (
    dv.MLX5DV_QP_CREATE_DISABLE_SCATTER_TO_CQE | dv.MLX5DV_QP_CREATE_ALLOW_SCATTER_TO_CQE
)
_PIPELINING = dv.MLX5DV_QP_CREATE_SIG_PIPELINING
_MKEY_OPERATIONS = (
    dv.MLX5DV_QP_EX_WITH_MR_INTERLEAVED
    | dv.MLX5DV_QP_EX_WITH_MR_LIST
    | dv.MLX5DV_QP_EX_WITH_MKEY_CONFIGURE
)


@dataclass(eq=False, repr=False)
class Mlx5DVQPInitAttr(PyverbsObject):
    """mlx5's attributes for creating a queue pair; ``comp_mask`` selects the valid ones."""

    comp_mask: int = u64(0)
    create_flags: int = u32(0)
    dc_init_attr: object = None
    send_ops_flags: int = u64(0)

    def __str__(self) -> str:
        return text_lines(
            ("Comp mask", self.comp_mask),
            ("Create flags", self.create_flags),
            ("Send ops flags", self.send_ops_flags),
            width=20,
        )


def _options_of(context: Context, kind: int, attr: Mlx5DVQPInitAttr) -> tuple[bool, bool]:
    """Return whether a queue pair configures mkeys, and whether it pipelines signatures."""
    if context.limits.vendor_id != CONNECTX.vendor_id:
        raise OSError(errno.EOPNOTSUPP, "this is not an MLX5 device; pass --like bluefield-3")
    require_flags("comp_mask", attr.comp_mask, _HAS_FLAGS | _HAS_OPERATIONS, errno.EOPNOTSUPP)
    flags = attr.create_flags if attr.comp_mask & _HAS_FLAGS else 0
    operations = attr.send_ops_flags if attr.comp_mask & _HAS_OPERATIONS else 0
    require_flags("create_flags", flags, _SCATTER_FLAGS | _PIPELINING, errno.EOPNOTSUPP)
    require_flags("send_ops_flags", operations, _MKEY_OPERATIONS, errno.EOPNOTSUPP)
    if flags & _SCATTER_FLAGS == _SCATTER_FLAGS:
        raise OSError(errno.EINVAL, "scatter to CQE is both allowed and disabled; choose one")
    if operations or flags & _PIPELINING:
        engines_of(context.port)
        if kind != QpType.RC:
            raise OSError(errno.EOPNOTSUPP, "only RC has operations on mkeys; use IBV_QPT_RC")
    return bool(operations), bool(flags & _PIPELINING)


class Mlx5QP(QPEx):
    """An extended queue pair that also configures mkeys.

    As with libmlx5, the calls that build a batch raise nothing: ``wr_complete`` raises the first
    refusal, and posts nothing.
    """

    def __init__(
        self, context: Context, init_attr: QPInitAttrEx, dv_init_attr: Mlx5DVQPInitAttr | None
    ) -> None:
        with explained("Failed to create MLX5 QP"):
            self._configures, pipelines = _options_of(
                context, init_attr.qp_type, dv_init_attr or Mlx5DVQPInitAttr()
            )
        super().__init__(context, init_attr)
        if self._operations or self._configures:
            self._operations = _ALL_OPERATIONS
        self._refusal: OSError | None = None
        if pipelines:
            with self.port.engine():
                engines_of(self.port).pipeline_signatures(self.index)

    def wr_start(self) -> None:
        """Begin a batch."""
        super().wr_start()
        self._refusal = None

    def wr_complete(self) -> None:
        """Post the batch."""
        with self._deferring():
            for draft in self._started():
                if isinstance(draft, Configuration):
                    draft.require_whole(self.port, self.caps)
        if self._refusal is not None:
            self.wr_abort()
            with explained(BATCH_FAILED):
                raise self._refusal
        super().wr_complete()

    def _refuse(self, draft: Draft) -> int:
        return 0 if isinstance(draft, Configuration) else super()._refuse(draft)

    @contextmanager
    def _deferring(self) -> Iterator[None]:
        """Keep the batch's first refusal for ``wr_complete``."""
        self._started()
        try:
            yield
        except OSError as refusal:
            self._refusal = self._refusal or refusal

    def _configuration(self) -> Configuration:
        batch = self._started()
        if batch and isinstance(last := batch[-1], Configuration) and last.setters_left:
            return last
        remedy = "call wr_mkey_configure first, and count each setter in num_setters"
        raise OSError(errno.EINVAL, f"no configuration awaits a setter; {remedy}")

    def wr_mkey_configure(
        self, mkey: Mlx5Mkey, num_setters: int, mkey_config: Mlx5MkeyConfAttr
    ) -> None:
        """Begin a configuration, which ``num_setters`` calls of ``wr_set_mkey_`` complete."""
        with self._deferring():
            if not self._configures:
                remedy = "create it with MLX5DV_QP_EX_WITH_MKEY_CONFIGURE"
                raise OSError(errno.EOPNOTSUPP, f"the QP has no operations on mkeys; {remedy}")
            draft = Configuration(self.wr_id, self.wr_flags, mkey, num_setters, mkey_config)
            self._started().append(draft)

    def wr_set_mkey_access_flags(self, access_flags: int) -> None:
        """Set the mkey's access flags."""
        with self._deferring():
            self._configuration().set_access(access_flags)

    def wr_set_mkey_layout_list(self, sge_list: Sequence[SGE]) -> None:
        """Have the mkey join ranges."""
        with self._deferring():
            self._configuration().set_list(sge_list)

    def wr_set_mkey_layout_interleaved(
        self, repeat_count: int, mr_interleaved_lst: Sequence[Mlx5MrInterleaved]
    ) -> None:
        """Have the mkey take bytes from each entry in turn. This takes one spare entry."""
        with self._deferring():
            self._configuration().set_interleaved(repeat_count, mr_interleaved_lst)

    def wr_set_mkey_sig_block(self, block_attr: Mlx5SigBlockAttr) -> None:
        """Set the mkey's signatures."""
        with self._deferring():
            self._configuration().set_signature(block_attr)

    def wr_set_mkey_crypto(self, attr: Mlx5CryptoAttr) -> None:
        """Set the mkey's cipher."""
        with self._deferring():
            self._configuration().set_crypto(attr)

    def wr_mr_list(self, mkey: Mlx5Mkey, access_flags: int, sge_list: Sequence[SGE]) -> None:
        """Configure an mkey's access flags and list."""
        self.wr_mkey_configure(mkey, 2, Mlx5MkeyConfAttr())
        self.wr_set_mkey_access_flags(access_flags)
        self.wr_set_mkey_layout_list(sge_list)

    def wr_mr_interleaved(
        self,
        mkey: Mlx5Mkey,
        access_flags: int,
        repeat_count: int,
        mr_interleaved_lst: Sequence[Mlx5MrInterleaved],
    ) -> None:
        """Configure an mkey's access flags and interleaved layout."""
        self.wr_mkey_configure(mkey, 2, Mlx5MkeyConfAttr())
        self.wr_set_mkey_access_flags(access_flags)
        self.wr_set_mkey_layout_interleaved(repeat_count, mr_interleaved_lst)

    def cancel_posted_send_wrs(self, wr_id: int) -> int:
        """In SQD, turn the waiting requests with this ID into no-ops; return their number."""
        index = self.index
        with explained("Failed to cancel send WRs"), self.port.engine():
            return engines_of(self.port).cancel_sends(index, signed64(wr_id))

    def _absent_operation(self, *_args: object, **_options: object) -> None:
        """Not supported: the batch will be refused with EOPNOTSUPP."""
        with self._deferring():
            raise OSError(
                errno.EOPNOTSUPP, "DC, raw requests and copies are not emulated; omit them"
            )

    wr_set_dc_addr = wr_set_dc_addr_stream = wr_raw_wqe = wr_memcpy = _absent_operation
    query_lag_port = modify_lag_port = absent_call("Link aggregation")
    modify_qp_sched_elem = absent_call("Scheduling")
    modify_udp_sport = absent_call("Choosing the UDP source port")
    map_ah_to_qp = absent_call("Mapping an AH to a QP")
    modify_dci_stream_channel_id = absent_call("DC")

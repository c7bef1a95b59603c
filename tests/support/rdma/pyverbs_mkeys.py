"""Endpoints of the drop-in on a BlueField, whose queue pairs configure mkeys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.providers.mlx5 import mlx5_enums as dv
from emulator.pyverbs.providers.mlx5.mlx5dv import Mlx5DVQPInitAttr, Mlx5QP
from emulator.pyverbs.providers.mlx5.mlx5dv_crypto import Mlx5DEK, Mlx5DEKInitAttr
from emulator.pyverbs.providers.mlx5.mlx5dv_mkey import Mlx5Mkey, Mlx5MkeyConfAttr
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.pyverbs.qp import QP, QPAttr, QPCap, QPInitAttrEx
from emulator.pyverbs.wr import SGE, SendWR
from tests.support.rdma.pyverbs_endpoints import SUCCESS, Endpoint, poll

DEVICE = "mlx5_0"
KEY = bytes(range(64))
ALL_ENGINES = 7
MKEY_ACCESS = e.IBV_ACCESS_LOCAL_WRITE | e.IBV_ACCESS_REMOTE_READ | e.IBV_ACCESS_REMOTE_WRITE
INLINE = e.IBV_SEND_INLINE | e.IBV_SEND_SIGNALED


class CardEndpoint(Endpoint):
    """An endpoint with an ``Mlx5QP``, a region of 64 KiB and an mkey."""

    def __init__(self, mkey_flags: int = 3, inline_bytes: int = 512, qp_flags: int = 0) -> None:
        self._qp_flags = qp_flags
        super().__init__(DEVICE, cap=QPCap(16, 16, 1, 1, inline_bytes), nbytes=1 << 16)
        self.mkey = Mlx5Mkey(self.pd, mkey_flags, 7)

    def init_attr(self, kind: int = e.IBV_QPT_RC) -> QPInitAttrEx:
        """The attributes of a queue pair that has only mlx5's operations."""
        mask = e.IBV_QP_INIT_ATTR_PD | e.IBV_QP_INIT_ATTR_SEND_OPS_FLAGS
        return QPInitAttrEx(kind, None, self.cq, self.cq, None, self.cap, 0, mask, self.pd)

    def _new_qp(self, attr: QPAttr, sq_sig_all: int, send_ops: int) -> QP:
        own = Mlx5DVQPInitAttr(5, self._qp_flags, None, dv.MLX5DV_QP_EX_WITH_MKEY_CONFIGURE)
        return Mlx5QP(self.context, self.init_attr(), own)

    def new_dek(self, key: bytes = KEY, **options: Any) -> Mlx5DEK:
        """A key of 256 bits; by default in plaintext."""
        options = {"key_size": 1, "comp_mask": dv.MLX5DV_DEK_INIT_ATTR_CRYPTO_LOGIN, **options}
        return Mlx5DEK(self.context, Mlx5DEKInitAttr(self.pd, key=key, **options))

    def post_setters(
        self, *setters: tuple[Any, ...], count: int = -1, flags: int = INLINE, conf_flags: int = 0
    ) -> None:
        """Post a configuration. A setter is the end of its name, and its arguments."""
        self.qp.wr_start()
        self.qp.wr_flags = flags
        count = len(setters) if count < 0 else count
        self.qp.wr_mkey_configure(self.mkey, count, Mlx5MkeyConfAttr(conf_flags))
        for name, *arguments in setters:
            getattr(self.qp, f"wr_set_mkey_{name}")(*arguments)
        self.qp.wr_complete()

    def configure(self, *setters: tuple[Any, ...], conf_flags: int = 0) -> None:
        """Give the mkey all access and these settings."""
        self.post_setters(("access_flags", MKEY_ACCESS), *setters, conf_flags=conf_flags)
        (done,) = poll(self.cq)
        assert (done.status, done.opcode) == (SUCCESS, dv.MLX5DV_WC_UMR)

    def transfer(self, opcode: int, local: SGE, rkey: int, address: int) -> int:
        """READ or WRITE, and return the status."""
        request = SendWR(opcode=opcode, num_sge=1, sg=[local])
        request.set_wr_rdma(rkey, address)
        self.qp.post_send(request)
        return poll(self.cq)[0].status


def card_pair(*arguments: int, **options: int) -> tuple[CardEndpoint, CardEndpoint]:
    """Two connected endpoints."""
    owner, peer = CardEndpoint(*arguments, **options), CardEndpoint()
    owner.connect(peer)
    peer.connect(owner)
    return owner, peer


def explained(action: Callable[[], object], code: int, text: str) -> None:
    """Require a refusal with an errno and a text."""
    with pytest.raises(PyverbsRDMAError, match=text) as caught:
        action()
    assert caught.value.error_code == code

"""Transfers through a memory key, between two queue pairs of one port.

Each transfer has its own keys. One that fails ends its queue pairs, and the next gets new ones.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from dataclasses import dataclass, field

import numpy as np

from kvlane.kernels.jit.progress import Patience
from kvlane.transport.hardware import connecting, libibverbs
from kvlane.transport.hardware.selection import ChosenPort
from kvlane.transport.verbs.enums import AccessFlags, QpType, WcStatus
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.self_test import STATUS_NAMES
from kvlane.transport.verbs.structs import IbvSge
from kvlane_tools.diagnosis.engines import abi
from kvlane_tools.diagnosis.engines.libmlx5 import Dek, DevxContext, Mkey, MkeyQp
from kvlane_tools.diagnosis.engines.software import Settings

SUCCESS = WcStatus.SUCCESS.name
LIMIT_S = 10
"""The longest wait for a completion. A card gives up its retries within two seconds."""
_POLL_S = 0.0002
_DEPTH = 16
_INLINE_BYTES = 512
"""A configuration is inline data."""
_OPTIONS = QpOptions(max_rd_atomic=1)
_ACCESS = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_READ | AccessFlags.REMOTE_WRITE


@dataclass(frozen=True, slots=True)
class Outcome:
    """The end of a transfer."""

    status: str
    arrived: bytes = b""
    error: abi.Mlx5dvMkeyErr = field(default_factory=abi.Mlx5dvMkeyErr)


class Loopback:
    """A port that talks to itself.

    A refused call raises ``OSError``, and a missing completion ``TimeoutError``.
    """

    def __init__(self, context: DevxContext, port: ChosenPort) -> None:
        self._context, self._port = context, port
        self._pd = libibverbs.PD(context)
        self._queues: tuple[libibverbs.CQ, MkeyQp] | None = None
        self._open_queues = ExitStack()

    def close(self) -> None:
        """Destroy the queues and the protection domain."""
        with closing(self._pd):
            self._disconnect()

    def send(self, settings: Settings, memory: bytes, nbytes: int, start: int = 0) -> Outcome:
        """Send ``nbytes`` out of a memory key over ``memory``, from its address ``start``."""
        return self._transfer(settings, memory, bytes(nbytes), start, is_outward=True)

    def receive(self, settings: Settings, wire: bytes, memory_bytes: int) -> Outcome:
        """Let bytes arrive in a memory key over ``memory_bytes``."""
        return self._transfer(settings, bytes(memory_bytes), wire, 0, is_outward=False)

    def _transfer(
        self, settings: Settings, memory: bytes, wire: bytes, start: int, *, is_outward: bool
    ) -> Outcome:
        """The far end has no memory key, so its bytes are those of the wire."""
        both = np.frombuffer(bytearray(memory + wire), np.uint8)
        address, cipher, pd = int(both.ctypes.data), settings.cipher, self._pd
        with ExitStack() as undo:
            mr = undo.enter_context(closing(libibverbs.MR(pd, len(both), _ACCESS, address=address)))
            dek = None
            if cipher and not cipher.is_left_out:
                dek = undo.enter_context(closing(Dek(self._context, pd, cipher)))
            mkey = undo.enter_context(closing(Mkey(pd, settings)))
            on_failure = undo.enter_context(ExitStack())
            on_failure.callback(self._disconnect)  # before the memory of its requests goes
            cq, qp = self._queues = self._queues or self._connected()
            qp.configure(mkey, IbvSge(address, len(memory), mr.lkey), dek, settings.signature)
            if (status := self._status(cq)) != SUCCESS:
                return Outcome(f"{status} at the configuration")
            local = IbvSge(start, len(wire), mkey.lkey)
            qp.transfer(local, address + len(memory), mr.rkey, is_outward=is_outward)
            if (status := self._status(cq)) == SUCCESS:
                on_failure.pop_all()
            error = mkey.check() if settings.signature else abi.Mlx5dvMkeyErr()
        arrived = both[len(memory) :] if is_outward else both[: len(memory)]
        return Outcome(status, arrived.tobytes(), error)

    def _disconnect(self) -> None:
        self._queues = None
        self._open_queues.close()

    def _connected(self) -> tuple[libibverbs.CQ, MkeyQp]:
        """Return a completion queue, and one of two queue pairs that complete there."""
        port, pd, undo = self._port, self._pd, self._open_queues
        channel = undo.enter_context(closing(libibverbs.CompChannel(self._context)))
        cq = undo.enter_context(closing(libibverbs.CQ(self._context, _DEPTH, None, channel)))
        cap = libibverbs.QPCap(_DEPTH, 1, 1, 1, _INLINE_BYTES)
        init = libibverbs.QPInitAttr(qp_type=QpType.RC, scq=cq, rcq=cq, cap=cap)
        first = connecting.first_attributes(libibverbs, port)
        pair = [undo.enter_context(closing(MkeyQp(pd, init, first))) for _ in range(2)]
        ends = [connecting.endpoint_of(port, qp.qp_num) for qp in pair]
        path = connecting.path_to(libibverbs, port, port.gid.index, port.gid.address, port.lid)
        for qp, own, peer in zip(pair, ends, reversed(ends), strict=True):
            attributes = connecting.peer_attributes(libibverbs, port, _OPTIONS, own.psn, peer)
            attributes.ah_attr = path
            qp.to_rtr(attributes)
            qp.to_rts(attributes)
        return cq, pair[0]

    def _status(self, cq: libibverbs.CQ) -> str:
        patience = Patience(LIMIT_S * 1_000_000_000)
        while (status := self._context.poll(cq)) is None:
            if patience.is_over():
                raise TimeoutError(f"no completion within {LIMIT_S} s")
            time.sleep(_POLL_S)
        return STATUS_NAMES.get(status, f"status {status}")

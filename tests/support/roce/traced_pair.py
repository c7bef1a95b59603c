"""Two transport engines whose tracers share one recording."""

from __future__ import annotations

from emulator.trace.tracer import Tracer
from kvlane.transport.verbs.enums import QpType, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.roce.recording import Recording
from tests.support.roce.roce_pair import Pair

MTU = 256
PACKETS = 8
NBYTES = PACKETS * MTU
OPTIONS = QpOptions(ack_timeout_code=8, max_send_wr=64, max_recv_wr=64, min_rnr_timer_code=1)
ACK_TIMEOUT_NS = 4096 << OPTIONS.ack_timeout_code
RNR_WAIT_NS = 10_000
"""The wait for RNR timer code 1."""


class TracedPair(Pair):
    """A pair whose ends both tell one recording."""

    def __init__(self, options: QpOptions = OPTIONS, kind: QpType = QpType.RC) -> None:
        super().__init__(MTU, options, kind=kind)
        self.trace = Recording()
        for port in (self.a, self.b):
            Tracer(port.engine, self.trace, lambda: self.now)

    def write(self, nbytes: int = NBYTES, rkey: int | None = None) -> int:
        """A WRITE from a to b; its first PSN."""
        local, remote = self.a.region(nbytes), self.b.region(nbytes)
        self.a.send(WrOpcode.RDMA_WRITE, local, nbytes, remote=remote, rkey=rkey)
        return self.a.first_psn

"""Bug 21 of ``test_roce_known_bugs.py``: closed connections must free their resources."""

from __future__ import annotations

import pytest

from emulator.roce.engine import EngineLimits
from emulator.wire.opcode import Opcode
from emulator.wire.reth import Reth
from tests.support.roce.roce_script import (
    Script,
)

MTU = 256


@pytest.mark.slow
def test_bug_21_connections_that_come_and_go_leave_nothing_behind() -> None:
    """A connection manager stopped answering after some thousand (librxe-dev 14).

    Each connection's queue pair, queues and regions must be freed. ``test_cm_machine`` tests the
    same bug for the connection manager.
    """
    script = Script()
    engine = script.port.engine
    for _ in range(2 * EngineLimits().max_qps + 10):
        cq, srq = engine.cqs.create(4), engine.srqs.create(1, 4)
        region = script.port.region(8)
        qp = script.port.new_qp(srq)
        kept, script.port.qp = script.port.qp, qp
        script.port.connect(script.pair.a, MTU)
        script.port.qp = kept
        engine.qps.destroy(qp)
        engine.srqs.destroy(srq)
        engine.cqs.destroy(cq)
        engine.regions.deregister(region.key)
    assert int(engine.qps.table.in_use.sum()) == 1
    assert len(engine.qps._memory) == 1
    assert not engine.regions.table.key.any()
    assert not engine.srqs.table.in_use.any()
    assert script.request(Opcode.RC_RDMA_WRITE_ONLY, 0, Reth(0, 0, 0)) == ["ACK 0"]

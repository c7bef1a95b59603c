"""The transport engine obeys pauses by priority, and gives its queue pairs equal turns."""

from collections import Counter

import pytest

from emulator.roce._transmit_kernels import NEVER
from emulator.wire.frames import Burst
from emulator.wire.opcode import Opcode
from kvlane.transport.verbs.enums import QpType, WcStatus, WrOpcode
from tests.support.roce.roce_pair import Pair
from tests.support.roce.roce_work import part, post, statuses, to_port, towards, work


def write(pair, nbytes=100, opcode=WrOpcode.RDMA_WRITE):
    post(pair.a, work(opcode, [part(pair.a.region(nbytes))], **towards(pair.b.region(nbytes))))


def test_a_pause_holds_back_requests_of_its_priority_only():
    pair = Pair()
    pair.a.engine.qps.table.traffic_class[pair.a.qp] = 26 << 2
    write(pair)
    pair.a.engine.pause(1 << 3)
    assert (pair.a.transmit(0), pair.a.engine.next_deadline()) == ([], NEVER)
    pair.a.engine.pause(0xFF ^ 1 << 3)
    pair.run()
    assert statuses(pair.a.poll()) == [WcStatus.SUCCESS]


@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_a_paused_responder_sleeps_and_still_sends_cnps(opcode):
    pair = Pair()
    pair.b.engine.enable_congestion_control(10**9)
    pair.b.engine.pause(1)
    write(pair, opcode=opcode)
    ((payload, descriptor),) = pair.a.transmit(0)
    descriptor.tos = 3
    pair.b.receive((payload, descriptor), 10_000)
    assert [frame[0][0] for frame in pair.b.transmit(10_000)] == [Opcode.CNP]
    assert pair.b.engine.next_deadline() == NEVER
    pair.b.engine.pause(0)
    assert len(pair.b.transmit(10_000)) == 1


def test_a_datagram_has_the_priority_of_its_request():
    pair = Pair(kind=QpType.UD)
    path = to_port(pair.b) | {"ud_traffic_class": 5 << 5}
    post(pair.a, work(WrOpcode.SEND, [part(pair.a.region(8))], **path))
    pair.a.engine.pause(1 << 5)
    assert pair.a.transmit(0) == []
    pair.a.engine.pause(1)
    assert len(pair.a.transmit(0)) == 1


@pytest.mark.parametrize("frames", [1, 5, 62])
@pytest.mark.parametrize("count", [2, 3])
def test_queue_pairs_get_equal_turns_also_between_unused_rows(count, frames):
    pair, burst, sent = Pair(256), Burst(frames, 4200 * frames), Counter()
    for _ in range(count):
        pair.a.new_qp()
        pair.a.qp, pair.b.qp = pair.a.new_qp(), pair.b.new_qp()
        pair.a.connect(pair.b, 256)
        write(pair, 256 * 400)
    for _ in range(2 * count):
        pair.a.engine.transmit(burst, 0)
        sent.update(burst.payload(at)[5:8] for at in range(burst.count))
    assert list(sent.values()) == [2 * frames] * count

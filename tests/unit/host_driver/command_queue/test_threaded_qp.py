"""A flow's thread lets an agent write only into open regions, and into unanswered commands."""

import socket
from contextlib import ExitStack, closing

import numpy as np
import pytest

from host_driver.command_queue.rings import CapsuleRing
from host_driver.command_queue.threaded_qp import ThreadedQp
from host_driver.regions.table import REMOTE_ACCESS
from kvlane.capsule import HEADER_BYTES
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.transport.tcp import greeting
from kvlane.transport.tcp.backend import open_device
from kvlane.transport.verbs.enums import SendFlags, WcOpcode, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import SEND_WR, WC, new_records
from tests.support.waiting import wait_until

NBYTES = 4096


class End:
    """A device with buffers for one capsule each way. A capsule of zeros names credit 0."""

    def __init__(self, undo):
        self.device = undo.enter_context(closing(open_device({})))
        self.cq, self.ring = self.device.create_cq(8), CapsuleRing(self.device, 2)
        self.ring.sends.length = HEADER_BYTES
        self.qp = None

    def completes(self, opcode):
        self.device.progress()
        found = new_records(WC, 8)
        return any(each.status or each.opcode == opcode for each in found[: self.cq.poll(found)])

    def send_to(self, other):
        other.ring.post_recv(other.qp, [1])
        self.qp.post_send(self.ring.sends[:1])
        wait_until(lambda: other.completes(WcOpcode.RECV), pause_s=0.001)

    def write(self, addr, rkey):
        request = new_records(SEND_WR, 1)
        source = self.device.register(np.ones(NBYTES, np.uint8), REMOTE_ACCESS)
        request.opcode, request.send_flags = WrOpcode.RDMA_WRITE, SendFlags.SIGNALED
        request.local_addr, request.lkey, request.length = source.addr, source.lkey, NBYTES
        request.remote_addr, request.rkey = addr, rkey
        self.qp.post_send(request)
        wait_until(lambda: self.completes(WcOpcode.RDMA_WRITE), pause_s=0.001)


@pytest.fixture
def ends(monkeypatch):
    with ExitStack() as undo:
        host, agent = End(undo), End(undo)
        host.device.open_window(MAX_KEYS_PER_CAPSULE)
        host.qp = undo.enter_context(closing(ThreadedQp(host.device, host.cq, QpOptions(1, 1))))
        agent.qp = agent.device.create_qp(agent.cq, QpOptions(4, 1))
        host.qp.connect(agent.qp.endpoint)
        agent.qp.connect(host.qp.endpoint)
        near, far = socket.socketpair()
        monkeypatch.setattr(greeting, "dial", lambda *_: near)
        agent.qp.attach(far)
        host.qp.dial("", 0)
        yield host, agent


def test_a_closed_region_gets_no_write(ends):
    host, agent = ends
    region = host.device.register(memory := np.zeros(NBYTES, np.uint8), REMOTE_ACCESS)
    agent.write(region.addr, region.rkey)
    assert memory.all()
    region.close()
    memory[:] = 0
    agent.write(region.addr, region.rkey)
    assert not memory.any()
    wait_until(lambda: host.completes(None) or host.qp.is_lost(0), pause_s=0.001)
    assert host.device.counters()["tcp_remote_access_errors"] == 1


def test_a_mapping_follows_a_cancel_and_ends_before_the_queue_hears_the_response(ends):
    host, agent = ends
    window, (memory, spare) = host.device.window, np.zeros((2, NBYTES), np.uint8)
    window.mappings[0] = memory.ctypes.data, NBYTES, window.addr, REMOTE_ACCESS
    host.send_to(agent)
    agent.write(window.addr, window.rkey)
    assert memory.all()
    window.move(np.array([0]), np.array([spare.ctypes.data]))
    memory[:] = 0
    agent.write(window.addr, window.rkey)
    assert spare.all()
    agent.send_to(host)
    spare[:] = 0
    agent.write(window.addr, window.rkey)
    assert not memory.any()
    assert not spare.any()

"""Posting lists of work requests to queue pairs, and binding memory windows."""

from __future__ import annotations

import errno
from collections.abc import Iterator

import pytest

from emulator.pyverbs import devices
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.mr import MW, MWBind, MWBindInfo
from emulator.pyverbs.pyverbs_error import PyverbsError
from emulator.pyverbs.qp import QPAttr, QPCap
from emulator.pyverbs.wr import RecvWR, SendWR
from tests.support.rdma.pyverbs_endpoints import (
    FLUSHED,
    GRH_BYTES,
    PATIENCE_S,
    QKEY,
    RC,
    SUCCESS,
    UC,
    UD,
    Endpoint,
    async_event,
    connected,
    poll,
    refused,
    to_error,
)
from tests.support.waiting import is_readable

STATE = e.IBV_QP_STATE


@pytest.fixture
def device() -> Iterator[str]:
    with devices(1) as found:
        yield found[0].name


# Posting


@pytest.mark.parametrize("kind", [RC, UC])
def test_a_message_arrives(device: str, kind: int) -> None:
    client, server = connected(device, kind)
    client.mr.write("hello", 5)
    server.qp.post_recv(server.recv_wr(100, 64))
    client.qp.post_send(client.send_wr(length=5))
    assert [wc.status for wc in poll(client.cq) + poll(server.cq)] == [SUCCESS] * 2
    assert server.mr.read(5, 100) == b"hello"


def test_a_datagram_arrives_behind_its_network_header(device: str) -> None:
    client, server = connected(device, UD)
    client.mr.write("hello", 5)
    server.qp.post_recv(server.recv_wr(0, GRH_BYTES + 5))
    wr = client.send_wr(length=5)
    wr.set_wr_ud(client.ah, server.qp.qp_num, QKEY)
    client.qp.post_send(wr)
    (received,) = poll(server.cq)
    assert (received.byte_len, received.src_qp) == (GRH_BYTES + 5, client.qp.qp_num)
    assert received.wc_flags == e.IBV_WC_GRH
    assert server.mr.read(5, GRH_BYTES) == b"hello"


def test_a_list_is_posted_in_order(device: str) -> None:
    client, server = connected(device)
    last = server.recv_wr(64, 64, wr_id=2)
    server.qp.post_recv(server.recv_wr(0, 64, wr_id=1, next_wr=last))
    second = client.send_wr(length=2, wr_id=4)
    client.qp.post_send(client.send_wr(length=1, wr_id=3, next_wr=second))
    assert [(wc.wr_id, wc.byte_len) for wc in poll(server.cq, 2)] == [(1, 1), (2, 2)]
    assert [wc.wr_id for wc in poll(client.cq, 2)] == [3, 4]


def test_a_list_is_posted_up_to_the_bad_one(device: str) -> None:
    client, server = connected(device)
    server.qp.post_recv(server.recv_wr(0, 64))
    too_many = [client.sge(0, 1)] * 5
    third = client.send_wr(wr_id=3)
    second = SendWR(wr_id=2, num_sge=5, sg=too_many, next_wr=third)
    first = client.send_wr(wr_id=1, next_wr=second)
    bad = client.send_wr(wr_id=99)
    refused(lambda: client.qp.post_send(first, bad), errno.EINVAL)
    assert (bad.wr_id, bad.next_wr) == (2, third)
    assert [wc.wr_id for wc in poll(client.cq)] == [1]
    assert client.cq.poll() == (0, [])


def test_a_full_receive_queue_takes_what_fits(device: str) -> None:
    client, server = connected(device, cap=QPCap(max_send_wr=4, max_recv_wr=3))
    server.qp.post_recv(server.recv_wr(0, 64, wr_id=0))
    third = server.recv_wr(0, 64, wr_id=3)
    second = server.recv_wr(0, 64, wr_id=2, next_wr=third)
    first = server.recv_wr(0, 64, wr_id=1, next_wr=second)
    bad = RecvWR()
    refused(lambda: server.qp.post_recv(first, bad), errno.ENOMEM)
    assert bad.wr_id == 3
    for _ in range(3):
        client.qp.post_send(client.send_wr())
    assert [wc.wr_id for wc in poll(server.cq, 3)] == [0, 1, 2]


def test_a_full_send_queue_refuses(device: str) -> None:
    client, server = connected(device, cap=QPCap(max_send_wr=3, max_recv_wr=10))
    # Nothing is received yet, so all requests stay outstanding.
    for wr_id in (1, 2, 3):
        client.qp.post_send(client.send_wr(wr_id=wr_id))
    refused(lambda: client.qp.post_send(client.send_wr(wr_id=3)), errno.ENOMEM)
    for _ in range(2):
        server.qp.post_recv(server.recv_wr(0, 64))
    assert [wc.wr_id for wc in poll(client.cq, 2)] == [1, 2]
    client.qp.post_send(client.send_wr(wr_id=4))


def test_what_the_queue_pair_cannot_do_is_refused(device: str) -> None:
    client, _ = connected(device, UC)
    read = client.send_wr(e.IBV_WR_RDMA_READ)
    refused(lambda: client.qp.post_send(read), errno.EINVAL)
    datagrams, _ = connected(device, UD)
    refused(lambda: datagrams.qp.post_send(datagrams.send_wr()), errno.EINVAL)
    inline = client.send_wr(length=65, send_flags=e.IBV_SEND_INLINE)
    refused(lambda: client.qp.post_send(inline), errno.EINVAL)
    short = client.send_wr()
    short.num_sge = 2
    refused(lambda: client.qp.post_send(short), errno.EINVAL)
    receive = RecvWR(num_sge=5, sg=[client.sge(0, 1)] * 5)
    refused(lambda: client.qp.post_recv(receive), errno.EINVAL)


def test_inline_data_needs_no_key_and_is_read_at_once(device: str) -> None:
    client, server = connected(device)
    server.qp.post_recv(server.recv_wr(0, 64))
    client.mr.write("before", 6)
    sge = client.sge(0, 6)
    sge.lkey = 0
    client.qp.post_send(
        SendWR(num_sge=1, sg=[sge], send_flags=e.IBV_SEND_INLINE | e.IBV_SEND_SIGNALED)
    )
    client.mr.write("after!", 6)
    poll(server.cq)
    assert server.mr.read(6, 0) == b"before"


def test_several_elements_make_one_message(device: str) -> None:
    client, server = connected(device)
    client.mr.write("abcdefgh", 8)
    elements = [server.sge(0, 3), server.sge(10, 0), server.sge(20, 30)]
    server.qp.post_recv(RecvWR(num_sge=3, sg=elements))
    client.qp.post_send(SendWR(num_sge=2, sg=[client.sge(4, 4), client.sge(0, 4)]))
    assert poll(server.cq)[0].byte_len == 8
    assert server.mr.read(3, 0) + server.mr.read(5, 20) == b"efghabcd"


def test_nothing_is_posted_in_reset(device: str) -> None:
    client, _ = connected(device)
    client.qp.modify(QPAttr(qp_state=e.IBV_QPS_RESET), STATE)
    refused(lambda: client.qp.post_recv(client.recv_wr(0, 64)), errno.EINVAL)
    refused(lambda: client.qp.post_send(client.send_wr()), errno.EINVAL)


def test_nothing_is_sent_in_init(device: str) -> None:
    endpoint = Endpoint(device)
    endpoint.qp.post_recv(endpoint.recv_wr(0, 64))
    refused(lambda: endpoint.qp.post_send(endpoint.send_wr()), errno.EINVAL)


def test_what_is_posted_in_error_is_flushed(device: str) -> None:
    client, _ = connected(device)
    client.qp.post_recv(client.recv_wr(0, 64, wr_id=1))
    to_error(client)
    client.qp.post_recv(client.recv_wr(0, 64, wr_id=2))
    client.qp.post_send(client.send_wr(wr_id=3))
    assert [(wc.wr_id, wc.status) for wc in poll(client.cq, 3)] == [
        (1, FLUSHED),
        (2, FLUSHED),
        (3, FLUSHED),
    ]


def test_remote_memory_is_written_read_and_counted(device: str) -> None:
    client, server = connected(device)
    client.mr.write("abcdefgh", 8)
    write = client.send_wr(e.IBV_WR_RDMA_WRITE, 8)
    write.set_wr_rdma(server.mr.rkey, server.mr.buf + 16)
    read = SendWR(opcode=e.IBV_WR_RDMA_READ, num_sge=1, sg=[client.sge(32, 8)])
    read.set_wr_rdma(server.mr.rkey, server.mr.buf + 16)
    add = SendWR(opcode=e.IBV_WR_ATOMIC_FETCH_AND_ADD, num_sge=1, sg=[client.sge(64, 8)])
    add.set_wr_atomic(server.mr.rkey, server.mr.buf, (1 << 64) - 1)
    swap = SendWR(opcode=e.IBV_WR_ATOMIC_CMP_AND_SWP, num_sge=1, sg=[client.sge(72, 8)])
    swap.set_wr_atomic(server.mr.rkey, server.mr.buf, (1 << 64) - 1, 7)
    write.next_wr, read.next_wr, add.next_wr = read, add, swap
    client.qp.post_send(write)
    assert [wc.status for wc in poll(client.cq, 4)] == [SUCCESS] * 4
    assert server.mr.read(8, 16) == client.mr.read(8, 32) == b"abcdefgh"
    assert client.mr.read(8, 64) == bytes(8)
    assert client.mr.read(8, 72) == b"\xff" * 8
    assert int.from_bytes(server.mr.read(8, 0), "little") == 7


def test_a_failed_request_ends_the_connection_with_its_status(device: str) -> None:
    client, server = connected(device)
    write = client.send_wr(e.IBV_WR_RDMA_WRITE, 8, send_flags=0)
    write.set_wr_rdma(server.mr.rkey + 1, server.mr.buf)
    client.qp.post_send(write)
    assert poll(client.cq)[0].status == e.IBV_WC_REM_ACCESS_ERR
    assert client.qp.qp_state == e.IBV_QPS_ERR
    assert async_event(server.context) == e.IBV_EVENT_QP_ACCESS_ERR


def test_a_closed_queue_pair_takes_its_events_with_it(device: str) -> None:
    client, server = connected(device)
    write = client.send_wr(e.IBV_WR_RDMA_WRITE, 8)
    write.set_wr_rdma(server.mr.rkey + 1, server.mr.buf)
    client.qp.post_send(write)
    poll(client.cq)
    assert is_readable(server.context.async_events.fd, PATIENCE_S)
    server.qp.close()
    assert not is_readable(server.context.async_events.fd)


# Windows


def window_write(client: Endpoint, server: Endpoint, rkey: int) -> int:
    write = client.send_wr(e.IBV_WR_RDMA_WRITE, 8)
    write.set_wr_rdma(rkey, server.mr.buf)
    client.qp.post_send(write)
    return poll(client.cq)[0].status


def test_a_type_1_window_has_a_new_key_with_every_bind(device: str) -> None:
    client, server = connected(device)
    window = MW(server.pd, e.IBV_MW_TYPE_1)
    info = MWBindInfo(server.mr, server.mr.buf, 8, e.IBV_ACCESS_REMOTE_WRITE)
    before = window.rkey
    server.qp.bind_mw(window, MWBind(info, e.IBV_SEND_SIGNALED, wr_id=5))
    (bound,) = poll(server.cq)
    assert (bound.wr_id, bound.opcode, bound.status) == (5, e.IBV_WC_BIND_MW, SUCCESS)
    assert window.rkey != before
    assert window.rkey >> 8 == before >> 8
    assert window_write(client, server, window.rkey) == SUCCESS
    assert window_write(client, server, before) == e.IBV_WC_REM_ACCESS_ERR


def test_a_type_2_window_is_bound_and_closed_by_work_requests(device: str) -> None:
    client, server = connected(device)
    window = MW(server.pd, e.IBV_MW_TYPE_2)
    info = MWBindInfo(server.mr, server.mr.buf, 8, e.IBV_ACCESS_REMOTE_WRITE)
    bind = SendWR(opcode=e.IBV_WR_BIND_MW)
    bind.set_bind_wr(window, info)
    server.qp.post_send(bind)
    assert poll(server.cq)[0].status == SUCCESS
    assert window_write(client, server, bind.rkey) == SUCCESS
    server.qp.post_recv(server.recv_wr(0, 64))
    invalidate = SendWR(opcode=e.IBV_WR_SEND_WITH_INV, imm_data=bind.rkey)
    client.qp.post_send(invalidate)
    poll(client.cq)
    (received,) = poll(server.cq)
    assert (received.wc_flags, received.imm_data) == (e.IBV_WC_WITH_INV, bind.rkey)
    assert window_write(client, server, bind.rkey) == e.IBV_WC_REM_ACCESS_ERR


def test_windows_are_bound_by_the_call_for_their_type(device: str) -> None:
    client, _ = connected(device)
    first, second = MW(client.pd, e.IBV_MW_TYPE_1), MW(client.pd, e.IBV_MW_TYPE_2)
    info = MWBindInfo(client.mr, client.mr.buf, 8, e.IBV_ACCESS_REMOTE_WRITE)
    refused(lambda: client.qp.bind_mw(second, MWBind(info, 0)), errno.EINVAL)
    bind = SendWR(opcode=e.IBV_WR_BIND_MW)
    refused(lambda: client.qp.post_send(bind), errno.EINVAL)
    bind.set_bind_wr(first, info)
    refused(lambda: client.qp.post_send(bind), errno.EINVAL)
    assert client.cq.poll() == (0, [])


def test_errors_are_pyverbs_errors_with_the_engines_reason_behind(device: str) -> None:
    client, _ = connected(device)
    with pytest.raises(PyverbsError, match="Invalid argument") as caught:
        client.qp.modify(QPAttr(qp_state=e.IBV_QPS_RTR), STATE)
    assert "RTS" in str(caught.value.__cause__)

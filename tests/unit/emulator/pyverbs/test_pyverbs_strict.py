"""The drop-in has the GIDs and the rules of the strict profile, which the default one lacks."""

import errno
from ipaddress import ip_address

import pytest

import emulator.pyverbs
from emulator.devices import fabric
from emulator.devices.device_addresses import Address
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs import mem_alloc
from emulator.pyverbs.addr import AHAttr, GlobalRoute
from emulator.pyverbs.mr import MR
from emulator.pyverbs.qp import QPAttr, QPCap
from emulator.pyverbs.wr import SGE, SendWR
from tests.support.rdma.pyverbs_endpoints import (
    ALL_ACCESS,
    ALL_SEND_OPS,
    SUCCESS,
    Endpoint,
    async_event,
    connected,
    poll,
    refused,
    to_error,
)
from tests.support.waiting import wait_until

CARD = "mlx5_0"


@pytest.fixture(autouse=True)
def card():
    with emulator.pyverbs.devices(like="connectx") as (device,):
        yield device


def write(client, server, length=16, **options):
    wr = client.send_wr(e.IBV_WR_RDMA_WRITE, length, **options)
    wr.set_wr_rdma(server.mr.rkey, server.mr.buf)
    return wr


def kinds():
    return [each["kind"] for each in emulator.pyverbs.findings()]


def test_the_gids_of_the_machine_carry_traffic_between_two_devices(monkeypatch):
    def path(end):
        peer = server if end is client else client
        return AHAttr(is_global=1, gr=GlobalRoute(dgid=peer.context.query_gid(1, 5), sgid_index=5))

    machine = [Address(ip_address("192.0.2.1"), "near"), Address(ip_address("192.0.2.2"), "far")]
    monkeypatch.setattr(fabric, "machine_addresses", lambda: machine)
    monkeypatch.setattr(Endpoint, "path", property(path))
    with emulator.pyverbs.devices(2, like="connectx") as cards:
        client, server = (Endpoint(card.name) for card in cards)
        gids = [end.context.query_gid(1, 5).gid[-14:] for end in (client, server)]
        assert gids == ["ffff:c000:0201", "ffff:c000:0202"]
        client.connect(server)
        server.connect(client)
        client.qp.post_send(write(client, server))
        assert poll(client.cq)[0].status == SUCCESS


@pytest.mark.parametrize("index", range(4))
def test_each_gid_has_its_type_and_carries_traffic(index, monkeypatch):
    def path(end):
        route = GlobalRoute(dgid=end.context.query_gid(1, index), sgid_index=index)
        return AHAttr(is_global=1, gr=route)

    monkeypatch.setattr(Endpoint, "path", property(path))
    client, server = connected(CARD)
    entry, types = client.context.query_gid_ex(1, index), e.ibv_gid_type
    assert entry.gid_type == (types.IBV_GID_TYPE_ROCE_V1, types.IBV_GID_TYPE_ROCE_V2)[index % 2]
    assert entry.gid_str().startswith("0000:" * 5 + "ffff") == (index >= 2)
    assert client.context.query_port(1).gid_tbl_len == 256
    client.qp.post_send(write(client, server))
    assert poll(client.cq)[0].status == SUCCESS
    assert client.qp.query(0)[0].ah_attr.sgid_index == index


@pytest.mark.parametrize("flags", [0, e.IBV_SEND_SIGNALED])
def test_a_send_keeps_its_slot_until_a_poll(card, flags):
    client, server = connected(CARD)
    for number in range(16):
        client.qp.post_send(write(client, server, send_flags=flags if number == 9 else 0))
    card.open().finish_sends([client.qp.index])
    refused(lambda: client.qp.post_send(write(client, server)), errno.ENOMEM)
    counts = {each["kind"]: each["count"] for each in emulator.pyverbs.findings()}
    assert counts == ({} if flags else {"send_queue_full": 1})
    if flags:
        poll(client.cq)
        for _ in range(10):
            client.qp.post_send(write(client, server))
        refused(lambda: client.qp.post_send(write(client, server)), errno.ENOMEM)


def test_a_batch_needs_slots_too():
    client, server = connected(CARD, send_ops=ALL_SEND_OPS & 0xFF, cap=QPCap(2))

    def post():
        client.qp.wr_start()
        client.qp.wr_rdma_write(server.mr.rkey, server.mr.buf)
        client.qp.wr_complete()

    post()
    post()
    refused(post, errno.ENOMEM)


def test_sizes_are_exact_and_larger_posts_fail_with_enomem():
    client, server = connected(CARD, cap=QPCap(16, 16, 1, 1, 64))
    assert (client.cq.cqe, client.qp.query(0)[0].cap.max_recv_wr) == (64, 16)
    inline = write(client, server, 65, send_flags=e.IBV_SEND_INLINE)
    for wr in inline, SendWR(num_sge=2, sg=[client.sge(0, 1)] * 2):
        refused(lambda wr=wr: client.qp.post_send(wr), errno.ENOMEM)
    refused(lambda: Endpoint(CARD, cap=QPCap(8193)), errno.EINVAL)


def test_a_send_needs_a_queue_pair_that_has_reached_rts():
    client, _ = connected(CARD)
    client.qp.modify(QPAttr(qp_state=e.IBV_QPS_RESET), e.IBV_QP_STATE)
    to_error(client)
    refused(lambda: client.qp.post_send(client.send_wr()), errno.ENOMEM)


def test_fields_that_a_card_leaves_unset_hold_garbage():
    client, server = connected(CARD)
    client.qp.post_send(write(client, server))
    client.qp.post_recv(client.recv_wr(0, 8))
    (written,) = poll(client.cq)
    to_error(client)
    (flushed,) = poll(client.cq)
    assert (written.opcode, written.byte_len) == (e.IBV_WC_RDMA_WRITE, 0x55555555)
    assert not flushed.opcode & e.IBV_WC_RECV


def test_a_reset_flushes_nothing_and_fails_other_calls(card, monkeypatch):
    client, server = connected(CARD)
    client.qp.post_recv(client.recv_wr(0, 8))
    client.qp.post_send(write(client, server, wr_id=1))
    card.open().finish_sends([client.qp.index])
    card.inject("device_fatal")
    assert async_event(client.context) == e.IBV_EVENT_DEVICE_FATAL
    client.qp.post_send(write(client, server, wr_id=2))
    client.qp.post_recv(client.recv_wr(0, 8))
    assert [wc.wr_id for wc in client.cq.poll(4)[1]] == [1]
    for call in client.context.query_device, client.qp.close, client.mr.close:
        refused(call, errno.EIO)
    monkeypatch.setenv("RDMAV_ALLOW_DISASSOC_DESTROY", "1")
    client.close()
    assert not kinds()


@pytest.mark.parametrize("waits", [False, True])
def test_destroying_a_queue_pair_before_its_large_message_is_a_finding(card, monkeypatch, waits):
    monkeypatch.setattr("emulator.pyverbs._queue_pair.LONG_SENT_NS", 1 << 62)
    client, server = connected(CARD, nbytes=4 << 20)
    card.open().nic.set_carrier(is_up=waits)
    client.qp.post_send(write(client, server, 4 << 20))
    monkeypatch.setattr(card.open(), "finish_sends", lambda _: None)
    wait_until(lambda: not waits or client.cq.poll()[0])
    client.qp.close()
    assert kinds() == ([] if waits else ["early_destroy"])


def test_a_request_on_unmapped_memory_fails():
    client, server = connected(CARD)
    mr = MR(client.pd, 64, ALL_ACCESS, address := mem_alloc.mmap(length=4096))
    mem_alloc.munmap(address, 4096)
    server.qp.post_recv(server.recv_wr(0, 64))
    client.qp.post_send(SendWR(num_sge=1, sg=[SGE(address, 64, mr.lkey)]))
    assert poll(client.cq)[0].status != SUCCESS
    assert kinds() == ["stale_region"]

"""The drop-in has InfiniBand ports and separate networks, as the C library does."""

import errno
import socket
from functools import partial

import pytest

from emulator.nic import infiniband
from emulator.pyverbs import devices
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.addr import AH, AHAttr, GlobalRoute
from emulator.pyverbs.device import Context
from emulator.pyverbs.qp import QPAttr
from kvlane.errors import ConfigError
from tests.support.rdma.pyverbs_endpoints import SUCCESS, Endpoint, poll, refused

LOST = e.IBV_WC_RETRY_EXC_ERR


def by_lid(peer, **more):
    return AHAttr(dlid=peer.context.query_port(1).lid, **more)


def with_grh(peer, owner_of_gid):
    return by_lid(peer, is_global=1, gr=GlobalRoute(owner_of_gid.context.query_gid(1, 0)))


def connect(end, peer, path, pkey_index=0, retries=7):
    attr = QPAttr()
    attr.pkey_index = pkey_index
    end.qp.modify(attr, e.IBV_QP_PKEY_INDEX)
    attr.ah_attr = path
    attr.dest_qp_num = peer.qp.qp_num
    attr.timeout = 14
    attr.retry_cnt = retries
    end.qp.to_rts(attr)


def status_of_write(client, server):
    wr = client.send_wr(e.IBV_WR_RDMA_WRITE)
    wr.set_wr_rdma(server.mr.rkey, server.mr.buf)
    client.qp.post_send(wr)
    return poll(client.cq)[0].status


@pytest.fixture
def ends():
    with devices(3, link_layer="infiniband", networks="a,a,b") as found:
        yield [Endpoint(device.name) for device in found]


def test_an_infiniband_port_has_a_lid_a_gid_and_partitions(ends):
    context = ends[0].context
    port = context.query_port(1)
    assert (port.link_layer, port.sm_lid, port.flags) == (e.IBV_LINK_LAYER_INFINIBAND, 1, 0)
    assert 0 < port.lid < 0xC000
    (entry,) = context.query_gid_table(16)
    assert (entry.gid_index, entry.gid_type) == (0, e.IBV_GID_TYPE_IB)
    assert context.query_gid(1, 0).gid.startswith("fe80:0000:0000:0000:")
    pkeys = [socket.ntohs(context.query_pkey(1, index)) for index in range(port.pkey_tbl_len)]
    assert pkeys == [0xFFFF, 0x8001, 0x8002]
    assert context.get_pkey_index(1, socket.htons(0x8002)) == 2


def test_a_path_goes_by_lid_with_or_without_a_grh(ends):
    client, server, _ = ends
    connect(client, server, by_lid(server, sl=15), pkey_index=1)
    connect(server, client, with_grh(client, client), pkey_index=1)
    assert status_of_write(client, server) == SUCCESS
    attr, _ = client.qp.query(e.IBV_QP_AV)
    path = attr.ah_attr
    assert (path.dlid, path.sl, path.is_global, attr.pkey_index) == (by_lid(server).dlid, 15, 0, 1)


@pytest.mark.parametrize("wrong", ["lid", "gid", "partition", "network"])
def test_a_wrong_path_shows_only_in_a_send(ends, wrong):
    client = ends[0]
    server = ends[2 if wrong == "network" else 1]
    path = {"lid": by_lid(client), "gid": with_grh(server, client)}.get(wrong, by_lid(server))
    connect(client, server, path, pkey_index=int(wrong == "partition"), retries=0)
    connect(server, client, by_lid(client))
    assert status_of_write(client, server) == LOST


def test_a_service_level_or_partition_out_of_range_is_refused(ends):
    client, server, _ = ends
    refused(partial(connect, client, server, by_lid(server), pkey_index=3), errno.EINVAL)
    refused(partial(connect, client, server, by_lid(server, sl=16)), errno.EINVAL)


def test_a_udp_port_without_a_lid_is_not_kept(monkeypatch):
    monkeypatch.setattr(infiniband, "LID_OFFSET", 0xFFFF)
    with devices(1, link_layer="infiniband") as (device,), pytest.raises(ConfigError, match="LID"):
        device.open()


def test_ethernet_finds_no_neighbour_on_another_network(monkeypatch):
    monkeypatch.setattr("emulator.pyverbs.addr.NEIGHBOUR_TIMEOUT_MS", 0)
    with devices(3, networks="a,a,b") as found:
        client, server, far = (Endpoint(device.name) for device in found)
        refused(partial(connect, client, far, far.path), errno.ETIMEDOUT)
        refused(partial(AH, client.pd, attr=far.path), errno.ETIMEDOUT)
        connect(client, server, server.path)
        connect(server, client, client.path)
        assert status_of_write(client, server) == SUCCESS
        assert Context(name=found[2].name).query_port(1).lid == 0

"""Any descriptor that can be mapped is a DMA buffer of the drop-in."""

import errno
import os

import pytest

import emulator.pyverbs
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.dmabuf import DmaBuf
from emulator.pyverbs.mr import DmaBufMR
from emulator.pyverbs.pyverbs_error import PyverbsUserError
from emulator.pyverbs.wr import SGE, SendWR
from tests.support.rdma.pyverbs_endpoints import ALL_ACCESS, SUCCESS, connected, poll
from tests.support.rdma.pyverbs_mkeys import explained

DATA = bytes(range(250)) * 40


@pytest.fixture
def ends(request):
    with emulator.pyverbs.devices(**getattr(request, "param", {})) as (device,):
        yield connected(device.name)


@pytest.fixture
def path(tmp_path):
    (path := tmp_path / "memory").write_bytes(DATA)
    return path


def transfer(end, opcode, local, rkey, address):
    request = SendWR(opcode=opcode, num_sge=1, sg=[local])
    request.set_wr_rdma(rkey, address)
    end.qp.post_send(request)
    return poll(end.cq)[0].status


@pytest.mark.parametrize(
    "ends",
    [{}, {"like": "connectx"}, pytest.param({"sanitize": True}, marks=pytest.mark.slow)],
    indirect=True,
)
def test_requests_name_offsets_and_the_region_outlasts_the_descriptor(ends, path):
    owner, peer = ends
    with path.open("r+b") as file:
        region = DmaBufMR(owner.pd, 3000, ALL_ACCESS, file.fileno(), 4099)
    assert (region.buf, region.offset, region.read(3000, 0)) == (0, 4099, DATA[4099:7099])
    peer.mr.write(b"news", 4)
    assert transfer(peer, e.IBV_WR_RDMA_WRITE, peer.sge(0, 4), region.rkey, 7095) == SUCCESS
    assert path.read_bytes() == DATA[:7095] + b"news" + DATA[7099:]
    local = SGE(4099, 2000, region.lkey)
    assert transfer(owner, e.IBV_WR_RDMA_READ, local, peer.mr.rkey, peer.mr.buf) == SUCCESS
    assert path.read_bytes()[4099:6099] == peer.mr.read(2000, 0)
    assert emulator.pyverbs.findings() == []
    status = transfer(peer, e.IBV_WR_RDMA_WRITE, peer.sge(0, 4), region.rkey, 4098)
    assert status == e.IBV_WC_REM_ACCESS_ERR
    assert [each["kind"] for each in emulator.pyverbs.findings()] == ["remote_range"]


def test_a_buffer_shares_its_bytes_and_closes_its_regions(ends):
    with DmaBuf(100) as buffer:
        region = DmaBufMR(ends[0].pd, 4000, ALL_ACCESS, buffer, 96)
        region.write("abc", 3, 1)
        assert os.pread(buffer.fd, 3, 97) == b"abc"
        explained(lambda: region.rereg(4, access=1), errno.EOPNOTSUPP, "rereg")
    with pytest.raises(PyverbsUserError):
        region.read(1, 0)
    explained(lambda: DmaBufMR(ends[0].pd, 1, 0, buffer), errno.EBADF, "no descriptor")
    explained(lambda: DmaBuf(0), errno.EINVAL, "Failed to allocate dmabuf")


def test_a_range_and_an_access_that_the_descriptor_lacks_are_refused(ends, path):
    def register(file, length=1, access=0, offset=0):
        return DmaBufMR(ends[0].pd, length, access, file.fileno(), offset)

    with path.open("rb") as file, path.open("ab") as unreadable:
        for length, offset in (10_001, 0), (1, 10_000), (0, 0), (1, -1):
            explained(lambda n=length, at=offset: register(file, n, 0, at), errno.EINVAL, "no part")
        explained(lambda: register(unreadable), errno.EINVAL, "cannot be mapped")
        explained(lambda: register(file, access=ALL_ACCESS), errno.EACCES, "read-only")
        region = register(file, 10_000, e.IBV_ACCESS_REMOTE_READ)
    assert region.read(10_000, 0) == DATA
    with pytest.raises(PyverbsUserError, match="read-only"):
        region.write("a", 1)

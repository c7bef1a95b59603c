"""A program for any pyverbs, of which tests run the functions: two queue pairs on one device."""

import multiprocessing
import os
import subprocess
import sys

from pyverbs.addr import AHAttr, GlobalRoute
from pyverbs.cq import CQ
from pyverbs.device import Context, get_device_list
from pyverbs.libibverbs_enums import ibv_access_flags, ibv_qp_type, ibv_wr_opcode
from pyverbs.mr import MR
from pyverbs.pd import PD
from pyverbs.qp import QP, QPAttr, QPCap, QPInitAttr
from pyverbs.wr import SGE, SendWR

ACCESS = ibv_access_flags.IBV_ACCESS_LOCAL_WRITE | ibv_access_flags.IBV_ACCESS_REMOTE_WRITE
KEPT = []


def write(*, races, polls=True, keeps=False):
    context = Context(name=get_device_list()[0].name.decode())
    pd, cq = PD(context), CQ(context, 4)
    source, target = MR(pd, 64, ACCESS), MR(pd, 64, ACCESS)
    how = QPInitAttr(qp_type=ibv_qp_type.IBV_QPT_RC, scq=cq, rcq=cq, cap=QPCap())
    qps = QP(pd, how), QP(pd, how)
    for qp, peer in zip(qps, reversed(qps), strict=True):
        attr = QPAttr()
        attr.ah_attr = AHAttr(is_global=1, gr=GlobalRoute(dgid=context.query_gid(1, 0)))
        attr.dest_qp_num, attr.qp_access_flags, attr.timeout = peer.qp_num, ACCESS, 18
        qp.to_rts(attr)
    elements = [SGE(source.buf, 64, source.lkey)]
    wr = SendWR(opcode=ibv_wr_opcode.IBV_WR_RDMA_WRITE, num_sge=1, sg=elements)
    wr.set_wr_rdma(target.rkey, target.buf)
    qps[0].post_send(wr)  # the post
    source.write(b"x" if races else b"\0", 1)
    while polls and not cq.poll()[0]:
        pass
    if keeps:
        KEPT.append((qps, source, target))


def in_child(method, *, joins=True):
    if method == "subprocess":
        code = "from loopback_program import write; write(races=True)"
        subprocess.run([sys.executable, "-c", code], cwd=os.path.dirname(__file__), check=True)
        return
    child = multiprocessing.get_context(method).Process(target=write, kwargs={"races": True})
    child.start()
    if joins:
        child.join()
        assert child.exitcode == 0

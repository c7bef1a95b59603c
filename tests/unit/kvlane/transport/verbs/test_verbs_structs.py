"""The C compilers of both architectures compare each struct with rdma-core's header."""

from __future__ import annotations

import ctypes
import runpy
import shutil
import subprocess

import pytest

from kvlane.transport.hardware import libibverbs
from kvlane.transport.verbs import structs
from kvlane.transport.verbs.enums import QpState
from kvlane_tools.diagnosis.engines import abi
from tests.support.rdma.verbs_checks import require_headers
from tests.support.requirements import lacking

COMPILERS = {
    "x86_64-linux-gnu-gcc": "gcc-x86-64-linux-gnu and libc6-dev-amd64-cross",
    "aarch64-linux-gnu-gcc": "gcc-aarch64-linux-gnu and libc6-dev-arm64-cross",
}
STRUCTS = [kind for name, kind in vars(structs).items() if name.startswith("Ibv")]
ONLY_READ = {"ibv_device", "ibv_context", "ibv_comp_channel", "ibv_cq", "ibv_qp"}
ONLY_READ |= {"ibv_qp_ex", "mlx5dv_qp_ex"}
"""The library allocates these, and kvlane knows only their start."""
GROWING = {"ibv_port_attr", "mlx5dv_context", "mlx5dv_context_attr"}
"""These grow with the releases, so ours have room to spare."""
MEMBERS = {
    **{name: f"ops.{name}" for name in ("poll_cq", "req_notify_cq", "post_send", "post_recv")},
    "ibv_send_wr.remote_addr": "wr.rdma.remote_addr",
    "ibv_send_wr.rkey": "wr.rdma.rkey",
    **{
        f"mlx5dv_mkey_err.{name}": f"err.sig.{name}"
        for name in ("actual_value", "expected_value", "offset")
    },
}
MASKS = {
    QpState.INIT: "ACCESS_FLAGS PKEY_INDEX PORT",
    QpState.RTR: "AV PATH_MTU RQ_PSN MIN_RNR_TIMER MAX_DEST_RD_ATOMIC DEST_QPN",
    QpState.RTS: "TIMEOUT RETRY_CNT RNR_RETRY MAX_QP_RD_ATOMIC SQ_PSN",
}


def claims_of(kind):
    name = "".join(f"_{c.lower()}" if c.isupper() else c for c in kind.__name__)[1:]
    nbytes = ctypes.sizeof(kind)
    if name in GROWING:
        yield f"sizeof(struct {name}) <= {nbytes}"
    else:
        yield f"sizeof(struct {name}) {'>=' if name in ONLY_READ else '=='} {nbytes}"
    for field, _ in kind._fields_:
        if not field.startswith("_"):
            member = MEMBERS.get(f"{name}.{field}") or MEMBERS.get(field, field)
            yield f"offsetof(struct {name}, {member}) == {getattr(kind, field).offset}"
            yield f"sizeof(((struct {name} *)0)->{member}) == {getattr(kind, field).size}"


def complaints(compiler, claims):
    require_headers()
    if not shutil.which(compiler):
        lacking(f"install {COMPILERS[compiler]}")
    lines = ["#include <infiniband/verbs.h>", "#include <infiniband/mlx5dv.h>"]
    lines += [f'_Static_assert({claim}, "{claim}");' for claim in claims]
    command = [compiler, "-idirafter", "/usr/include", "-fsyntax-only", "-xc", "-"]
    done = subprocess.run(command, input="\n".join(lines), capture_output=True, text=True)
    return [line for line in done.stderr.splitlines() if "error" in line]


@pytest.mark.parametrize("compiler", COMPILERS)
def test_each_struct_has_the_layout_of_the_header(compiler):
    claims = [claim for kind in STRUCTS for claim in claims_of(kind)]
    for state, names in MASKS.items():
        mask = " | ".join(f"IBV_QP_{name}" for name in names.split())
        claims.append(f"({mask}) == {libibverbs._MASKS[state]}")
    assert len(claims) > 10 * len(STRUCTS)
    assert complaints(compiler, claims) == []


@pytest.mark.parametrize("compiler", COMPILERS)
def test_the_structs_and_constants_of_the_engines_are_those_of_the_header(compiler, monkeypatch):
    monkeypatch.setattr("platform.machine", lambda: compiler.partition("-")[0])
    names = runpy.run_path(abi.__file__)
    kinds = [kind for name, kind in names.items() if name.startswith(("Ibv", "Mlx5dv"))]
    constants = [name for name in names if name.startswith(("IBV_", "MLX5DV_"))]
    claims = [claim for kind in kinds for claim in claims_of(kind)]
    assert min(len(kinds), len(constants)) > 15
    assert complaints(compiler, claims + [f"{name} == {names[name]}" for name in constants]) == []


@pytest.mark.parametrize("compiler", COMPILERS)
def test_control_a_moved_field_is_noticed(compiler):
    class IbvSge(ctypes.Structure):
        _fields_ = (
            ("addr", ctypes.c_int64),
            ("lkey", ctypes.c_uint32),
            ("length", ctypes.c_uint32),
        )

    assert len(complaints(compiler, claims_of(IbvSge))) == 2

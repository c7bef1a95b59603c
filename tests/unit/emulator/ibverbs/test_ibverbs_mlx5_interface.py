"""The C compilers of both architectures compare our copy of mlx5dv's types with the header."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterable, Iterator

import pytest

from emulator.engines.state import BLOCK_SIZES, BadField, DifFlags, MkeyFlags
from emulator.ibverbs.libraries import SOURCES
from tests.support.rdma.verbs_checks import require_headers
from tests.support.requirements import lacking

COMPILERS = ("x86_64-linux-gnu-gcc", "aarch64-linux-gnu-gcc")
OURS = (SOURCES / "verbs/mlx5/interface.h").read_text()
GROWING = {"context", "context_attr", "qp_ex"}
"""Later releases append members to these."""


def complaints(compiler: str, claims: Iterable[str], ours: str) -> list[str]:
    require_headers()
    if not shutil.which(compiler):
        lacking(f"install {compiler}")
    lines = ["#include <infiniband/mlx5dv.h>", ours]
    lines += [f'_Static_assert({claim}, "{claim}");' for claim in claims]
    command = [compiler, "-idirafter", "/usr/include", "-fsyntax-only", "-xc", "-"]
    done = subprocess.run(command, input="\n".join(lines), capture_output=True, text=True)
    return [line for line in done.stderr.splitlines() if "error:" in line]


def claims_of(text: str) -> Iterator[str]:
    for constant in re.findall(r"\bDV_\w+", text):
        yield f"(int){constant} == (int)MLX5{constant}"
    for name, body in re.findall(r"^struct dv_(\w+) {(.*?)^};", text, re.M | re.S):
        both = f"struct dv_{name}", f"struct mlx5dv_{name}"
        yield f" {'<=' if name in GROWING else '=='} ".join(f"sizeof({each})" for each in both)
        for member in re.findall(r"\b([a-z]\w*)(?:\[\d+\])?[,;]", body):
            yield " == ".join(f"offsetof({each}, {member})" for each in both)
            yield " == ".join(f"sizeof((({each} *)0)->{member})" for each in both)


@pytest.mark.slow
@pytest.mark.parametrize("compiler", COMPILERS)
def test_each_type_and_constant_is_that_of_the_header(compiler: str) -> None:
    claims = list(claims_of(OURS))
    assert len(claims) > 200
    claims += [f"MLX5DV_BLOCK_SIZE_{nbytes} == {i}" for i, nbytes in enumerate(BLOCK_SIZES)]
    claims += [f"MLX5DV_MKEY_INIT_ATTR_FLAGS_{flag.name} == {flag:d}" for flag in MkeyFlags]
    claims += [f"MLX5DV_SIG_T10DIF_FLAG_{flag.name} == {flag:d}" for flag in DifFlags]
    parts = {part.name.replace("_", ""): part for part in BadField if part}
    claims += [f"MLX5DV_MKEY_SIG_BLOCK_BAD_{name} == {part:d}" for name, part in parts.items()]
    assert complaints(compiler, claims, OURS) == []


@pytest.mark.slow
@pytest.mark.parametrize("compiler", COMPILERS)
def test_control_a_moved_member_of_mlx5dv_is_noticed(compiler: str) -> None:
    moved = OURS.replace("lkey, rkey;", "rkey, lkey;")
    assert len(complaints(compiler, claims_of(moved), moved)) == 2

"""The source still has the order that herd7 has judged; ``make litmus`` asks herd7 again."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.litmus import assembly
from tests.litmus.protocols import PROTOCOLS
from tests.support.repository import copy_listed, run_python

RECORDED = json.loads(assembly.VERDICTS.read_text())
_EMIT = """
import llvmlite.binding as llvm, numba
from kvlane.kernels.native.atomics import *
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import _release
from kvlane.kernels.jit.target import TARGET
backend = TARGET.choose("aarch64", "cortex-a78")
@kernel
def steps(at):
    _release()
    store_release(at, load_acquire(at + 8))
    full_fence()
    return fetch_add(at + 16, 1)
steps.linkable.compile((numba.int64,))
module = llvm.parse_assembly(steps.linkable.inspect_llvm((numba.int64,)))
module.triple, module.data_layout = backend.triple, str(backend.target_data)
print(backend.emit_assembly(module))
"""


@pytest.mark.parametrize("name", PROTOCOLS)
def test_arm_forbids_the_bad_outcome(name: str) -> None:
    rows = assembly.rows_of(PROTOCOLS[name])
    assert RECORDED[name] == {"rows": rows, "seen": "Never", "control": "Sometimes"}


def test_llvm_emits_the_instructions_that_the_tests_assume(tmp_path: Path) -> None:
    done = run_python(["-c", _EMIT], cwd=tmp_path, env={"NUMBA_DISABLE_JIT": "0"})
    words = set(done.stdout.split())
    assert {"stlr", "dmb", "ish", "ldaddal"} <= words, done.stderr
    assert words & {"ldapr", "ldar"}
    assert done.stdout.split().count("dmb") == 2


def test_the_macros_of_the_c_library_have_the_assumed_order() -> None:
    lines = (assembly.ROOT / "emulator/ibverbs/c/verbs/objects.h").read_text().splitlines()
    for macro, order in ("LOAD", "ACQUIRE"), ("STORE", "RELEASE"), ("FULL_FENCE", "SEQ_CST"):
        assert any(f"#define {macro}(" in line and f"__ATOMIC_{order}" in line for line in lines)


@pytest.mark.parametrize("call", ["full_fence(", "store_release(", "load_acquire("])
def test_control_a_weaker_source_shows(
    call: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_listed(tmp_path, ["proto/kvlane/transport/shm"])
    source = tmp_path / "proto/kvlane/transport/shm/_sleep_kernels.py"
    source.write_text(source.read_text().replace(call, "plain("))
    monkeypatch.setattr(assembly, "ROOT", tmp_path)
    assert assembly.rows_of(PROTOCOLS["pcie-sleep"]) != RECORDED["pcie-sleep"]["rows"]

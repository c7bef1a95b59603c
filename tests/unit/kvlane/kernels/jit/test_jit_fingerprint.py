"""A fingerprint changes with every edit that changes machine code, and with no other."""

from types import FunctionType, ModuleType

import pytest

from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.jit.fingerprint import fingerprint, has_changed

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="plain Python has no machine code")

SOURCE = '''
from llvmlite import ir
import enum, struct, types as modules, typing, numba, numpy as np
from numba.extending import intrinsic
from kvlane.kernels.jit import by_reference, external, kernel, shared_kernel
from kvlane.kernels.native.rawmem import record_accessor

LIMIT = 10
UNUSED = 11
WORD = ir.IntType(64)
HEADER = struct.Struct("<Q")
TABLE = np.array([12, 13], np.int32)
ROW = np.dtype([("a", "i1"), ("b", "i8", (14,))], align=False)
row_at = record_accessor(ROW)
limits = modules.ModuleType("limits")
limits.inner = modules.ModuleType("limits.inner")
limits.inner.limits = limits
limits.inner.DEPTH = 15
limits.WIDTH = 16
limits.HEIGHT = 17
c_function = external("labs", numba.int64(numba.int64))

class State(enum.IntEnum):
    READY = 18

class Pair(typing.NamedTuple):
    left: int
    right: int = 19

class Emitter:
    def emit(self, context):
        return WORD(20 + HEADER.size)

@intrinsic
def constant(_):
    return numba.int64(), lambda context, *_: Emitter().emit(context)

@kernel
def even(n):
    return 21 if n == 0 else odd(n - 1)

@kernel
def odd(n):
    return 22 if n == 0 else even(n - 1)

@kernel
def leaf(x, step=23):
    """A docstring."""
    return x * step + LIMIT + limits.WIDTH  # a comment

@kernel
def unused():
    return 24

@kernel
def entry(x):
    x += leaf(x) + TABLE[x] + row_at(x, 0).a + limits.inner.DEPTH + State.READY.value
    return Pair(x).right + constant() + even(x) + c_function(x)
'''


def module_of(source):
    module = ModuleType("sample")
    FunctionType(compile(source, "<sample>", "exec"), vars(module))()
    return module


def digest_after(old="", new=""):
    assert old in SOURCE
    return fingerprint(module_of(SOURCE.replace(old, new)).entry.py_func)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *((str(number), "99") for number in (10, 13, 14, 15, 16, 18, 19, 20, 21, 22, 23)),
        ("IntType(64)", "IntType(32)"),
        ("<Q", "<I"),
        ("10", "10.0"),
        ("x * step", "x - step"),
        ("np.int32", "np.uint32"),
        ('"i1"', '"u1"'),
        ("align=False", "align=True"),
        ("@kernel\ndef leaf", "@shared_kernel\ndef leaf"),
        ("left:", "first:"),
        ("class Pair", "@by_reference\nclass Pair"),
        ('"labs"', '"llabs"'),
        ("(numba.int64))", "(numba.int32))"),
    ],
)
def test_an_edit_of_compiled_code_changes_the_fingerprint(old, new):
    assert digest_after(old, new) != digest_after()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *((str(number), "99") for number in (11, 17, 24)),
        ("a comment", "another"),
        ("A docstring", "Another"),
        ("@kernel", "\n\n@kernel"),
    ],
)
def test_other_edits_keep_the_fingerprint(old, new):
    assert digest_after(old, new) == digest_after()


@pytest.mark.parametrize("first", ["even", "odd", "leaf"])
def test_the_order_of_use_changes_no_fingerprint(first):
    module = module_of(SOURCE)
    fingerprint(getattr(module, first).py_func)
    assert fingerprint(module.entry.py_func) == digest_after()


def test_a_constant_that_a_program_changes_is_noticed():
    module = module_of(SOURCE)
    fingerprint(module.entry.py_func)
    assert not has_changed(module.leaf.py_func)
    module.LIMIT += 1
    assert has_changed(module.leaf.py_func)

"""Held: linked kernels behave like numba's own, and only entries become files."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.programs import environment, output_of

pytestmark = pytest.mark.slow

KERNELS = """
import numpy as np
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import stack_words

PAIR = np.dtype([("a", "i8"), ("b", "i2")])

@kernel
def checked(x):
    if x < 0:
        raise ValueError("negative", x)
    return x

@kernel
def factorial(x):
    return 1 if x < 2 else x * factorial(x - 1)

@kernel
def room(count):
    return len(stack_words(count))

@kernel
def pairs(x):
    out = np.zeros(checked(2) + checked(1), PAIR)
    out[1]["a"] = factorial(checked(x)) + room(100)
    return out

@kernel
def through(address):
    return call(address, 1, 2, 3, 4)

total = exported(lambda a, b, c, d: checked(a + b + c + d))
"""
USE = """
from some_kernels import *
print(pairs(4).tolist(), through(total.address))
try:
    pairs(-3)
except ValueError as error:
    print(error.args)
print(sum(pairs.stats.cache_misses.values()), len(checked.linkable.signatures))
"""
RESULTS = "[(0, 0), (124, 0), (0, 0)] 10\n('negative', -3)\n"
COMPILED, LOADED = f"{RESULTS}1 1\n", f"{RESULTS}0 0\n"


def run(program: str, folder: Path, kernels: str = KERNELS) -> str:
    (folder / "some_kernels.py").write_text(kernels)
    variables = {"NUMBA_DISABLE_JIT": "0", "PYTHONDONTWRITEBYTECODE": "1"}
    return output_of(program, cwd=folder, env=environment(KVLANE_CACHE_DIR="cache", **variables))


def test_entries_work_when_compiled_loaded_damaged_and_edited(tmp_path: Path) -> None:
    assert run(USE, tmp_path) == COMPILED
    files = sorted(tmp_path.rglob("*.kernel"))
    names = [file.name.partition("-")[0] for file in files]
    assert names == ["some_kernels.lambda", "some_kernels.pairs", "some_kernels.through"]
    assert run(USE, tmp_path) == LOADED

    empty, flipped, short = files
    empty.write_bytes(b"")
    content = bytearray(flipped.read_bytes())
    content[len(content) // 2] ^= 1
    flipped.write_bytes(content)
    short.write_bytes(short.read_bytes()[:-9])
    assert run(USE, tmp_path) == COMPILED
    assert run(USE, tmp_path) == LOADED

    assert "(224, 0)" in run(USE, tmp_path, KERNELS.replace("room(100)", "room(200)"))


@pytest.mark.parametrize(
    "use",
    ["numba.njit(lambda x: pairs(x)[1]['a'])(4)", "pickle.loads(pickle.dumps(pairs))(4)[1]['a']"],
)
def test_a_program_may_use_a_kernel_as_one_of_numbas(use: str, tmp_path: Path) -> None:
    program = f"import numba, pickle\nfrom some_kernels import pairs\nprint({use})"
    assert run(program, tmp_path) == "124\n"


LOOK_ALIKES = """
import collections, importlib, pathlib, some_kernels as these
print(these.more(5), these.square(5), these.even(10), these.even(7), len(these.more.inspect_llvm()))
print(*(these.first(collections.namedtuple("P", fields)(1, 2)) for fields in ("a b", "b a")))
source = pathlib.Path(these.__file__)
source.write_text(source.read_text().replace("return 1000", "return 20"))
print(these.edited(), importlib.reload(these).edited())
"""
MORE_KERNELS = """
more, square = kernel(lambda x: x + 1), kernel(lambda x: x * x)
first = kernel(lambda pair: pair.a)

@kernel
def edited():
    return 1000

@kernel
def even(n):
    if n == 0:
        return 1
    return odd(n - 1)

@kernel
def odd(n):
    if n == 0:
        return 0
    return even(n - 1)
"""


def test_kernels_that_look_alike_or_call_each_other_run_their_own_code(tmp_path: Path) -> None:
    assert run(LOOK_ALIKES, tmp_path, KERNELS + MORE_KERNELS) == "6 25 1 0 1\n1 2\n1000 20\n"


def test_code_that_holds_an_address_of_its_process_is_not_kept(tmp_path: Path) -> None:
    large = "TABLE = np.arange(1 << 20)\nlook = kernel(lambda i: TABLE[i])"
    assert run("from some_kernels import *; print(look(7))", tmp_path, KERNELS + large) == "7\n"
    assert not list(tmp_path.rglob("*.kernel"))

"""A class gives its record's layout, and mypy tells records and addresses apart."""

from __future__ import annotations

import re

import numpy as np
import pytest

from kvlane.kernels.native.records import Address, dtype_of, field
from tests.support.repository import ROOT, run_python


class Link:
    following: Address[Link]
    count: int
    share: float


class Longer(Link):
    key: list[int] = field(("u8", 2))
    mark: int = field("u1")


class Overlaid:
    ALIGNED = True

    start: int
    checksum: int = field("u4")
    next_free: int = field("i4", offset=8)


class Padded:
    BYTES = 64

    word: int


class Text:
    name: str


LINK = [("following", "i8"), ("count", "i8"), ("share", "f8")]
TYPED = """
from __future__ import annotations
from kvlane.kernels.native.rawmem import accessor, copy, words_at
from kvlane.kernels.native.records import NULL, Address

class Pool:
    taken: Address[int]
    first: Address[Borrower]
    units: int

class Borrower:
    pool: Address[Pool]

pool_at, borrower_at = accessor(Pool), accessor(Borrower)

def lend(pool: Pool, borrower: Borrower) -> None:
    pool.first = NULL
    pool.units = pool.taken + 8 - pool.taken
    copy(pool.taken + 8, borrower_at(pool.first, 0).pool, pool.units)
    lend(borrower, pool)  # wrong
    pool.unit = 1  # wrong
    pool.first = pool.units  # wrong
    pool_at(pool.first, 0)  # wrong
    words_at(pool.first, 1)  # wrong
    words_at(pool.units, pool.taken)  # wrong
    copy(pool.taken, pool.units, pool.first)  # wrong
"""


def test_fields_follow_each_other_and_those_of_the_base_class():
    assert dtype_of(Link) == np.dtype(LINK)
    assert dtype_of(Longer) == np.dtype([*LINK, ("key", "u8", 2), ("mark", "u1")])


def test_a_class_may_overlay_fields_and_set_its_size():
    layout = dtype_of(Overlaid)
    assert [layout.fields[name][1] for name in layout.names] == [0, 8, 8]
    assert (layout.itemsize, layout.isalignedstruct) == (16, True)
    assert dtype_of(Padded).itemsize == 64


def test_a_field_that_is_no_word_must_be_declared():
    with pytest.raises(AssertionError, match=r"Text\.name is no word"):
        dtype_of(Text)


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"__annotations__": {"units": int}}, "must import __future__.annotations"),
        ({"__annotations__": {"units": "int"}, "units": 5}, "Pool.units is a field; it can"),
        ({"__annotations__": {"BYTES": "int"}, "BYTES": 64}, "Pool.BYTES is a field; it can"),
        ({"units": field("u4")}, "Pool.units needs an annotation"),
        ({"__annotations__": {"count": "int"}}, "Pool.count repeats a field"),
    ],
)
def test_a_class_whose_layout_would_mislead_is_refused(members, message):
    with pytest.raises(AssertionError, match=message):
        dtype_of(type("Pool", (Link,), members))


@pytest.mark.slow
def test_mypy_finds_each_wrong_record_and_address(tmp_path):
    (source := tmp_path / "typed.py").write_text(TYPED)
    command = ["-m", "mypy", f"--cache-dir={tmp_path / 'cache'}", str(source)]
    output = run_python(command, cwd=ROOT).stdout
    found = {int(number) for number in re.findall(r"typed\.py:(\d+): error", output)}
    lines = enumerate(TYPED.splitlines(), 1)
    assert found == {number for number, line in lines if line.endswith("# wrong")}, output

"""How much of a prompt can be used where several pools must have their part of it."""

from __future__ import annotations

import numpy as np
import pytest
from numpy.typing import NDArray

from host_driver.integrations.agent_link import unbroken
from host_driver.integrations.sglang.prefixes import PoolPresence, usable_prefix


def pages(drawn: str) -> NDArray[np.bool_]:
    """``x`` is stored, ``.`` is not."""
    return np.array([mark == "x" for mark in drawn], np.bool_)


@pytest.mark.parametrize(("drawn", "count"), [("", 0), ("xxx", 3), (".xx", 0), ("xx.x", 2)])
def test_a_prefix_ends_at_the_first_gap(drawn: str, count: int) -> None:
    assert unbroken(pages(drawn)) == count


@pytest.mark.parametrize(
    ("tokens", "windows", "trailing", "lengths"),
    [
        ("xxxx", "xxxx", 0, [1, 2, 3, 4]),
        ("xxxx", "xx.x", 0, [1, 2]),
        ("xx.x", "xxxx", 0, [1, 2]),
        ("xxxx", "...x", 1, [4]),
        ("xxxx", ".x.x", 1, [2, 4]),
        ("xxxx", ".xxx", 2, [3, 4]),
        ("xxxx", "x..x", 2, [1]),
        ("xx..", "...x", 1, []),
        ("....", "xxxx", 1, []),
    ],
)
def test_a_prefix_may_end_where_all_pools_have_enough(
    tokens: str, windows: str, trailing: int, lengths: list[int]
) -> None:
    found = usable_prefix("kv", pages(tokens), {"swa": PoolPresence(pages(windows), trailing)})
    assert found.lengths == lengths
    assert found.pages == max(lengths, default=0)


def test_each_pool_reports_what_it_has_itself() -> None:
    others = {"all": PoolPresence(pages("x.xx")), "none": PoolPresence(pages("...."), 1)}
    assert usable_prefix("kv", pages("xxx."), others).by_pool == {"kv": 3, "all": 1}

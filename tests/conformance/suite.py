"""Which of the upstream tests are run."""

from __future__ import annotations

import ast
from pathlib import Path

NEUTRAL_MODULES = (
    "addr",
    "atomic",
    "cq",
    "cq_events",
    "cqex",
    "device",
    "mr",
    "pd",
    "qp",
    "qpex",
    "rdmacm",
    "srq",
    "parent_domain",
    "relaxed_ordering",
    "shared_pd",
    "fork",
)
"""The vendor-neutral modules of the suite: ``tests/test_<name>.py`` upstream."""

_BLUEFIELD = "--like=bluefield-3"
CARD_OPTIONS = {
    "mlx5_mkey": ((_BLUEFIELD,),),
    "mlx5_crypto": ((_BLUEFIELD, "--key-import=plaintext"), (_BLUEFIELD, "--key-import=wrapped")),
}
"""The modules for a card's engines, with the options of each device on which they run."""

MODULES = (*NEUTRAL_MODULES, *CARD_OPTIONS)

TOTAL = 174
"""Tests in these modules. Fewer means that some were lost, so it is no result at all."""


def listed_tests(tests_folder: Path, module: str) -> tuple[str, ...]:
    """``Class.test_name`` of every test written in a module, which is only read, not imported."""
    tree = ast.parse((tests_folder / f"test_{module}.py").read_text(encoding="utf-8"))
    return tuple(
        f"{group.name}.{test.name}"
        for group in tree.body
        if isinstance(group, ast.ClassDef)
        for test in group.body
        if isinstance(test, ast.FunctionDef) and test.name.startswith("test")
    )

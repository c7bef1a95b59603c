"""A pytest plugin that shortens the collection of tests, and later garbage collections."""

from __future__ import annotations

import fcntl
import gc
from collections.abc import Generator

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide modules and cases from the garbage collector: half a million objects that all stay."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker compile a file without bytecode, while the others wait for the result."""
    path = collector.path
    if not isinstance(collector, pytest.Module):
        return (yield)
    with path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        if any(path.parent.glob(f"__pycache__/{path.stem}.*-pytest-*.pyc")):
            fcntl.flock(source, fcntl.LOCK_UN)
        return (yield)

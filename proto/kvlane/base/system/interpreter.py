"""The arguments with which a child interpreter runs one of our modules."""

from __future__ import annotations

import sys


def module_arguments(module: str) -> tuple[str, ...]:
    """``-m module``, without the current folder on the import path: it may hide our packages."""
    if sys.version_info >= (3, 11):
        return ("-P", "-m", module)
    run = f"runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    return ("-c", f"import sys; del sys.path[0]; import runpy; {run}")

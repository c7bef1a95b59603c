"""A pytest plugin that ends a run with the count of the cases that it has left out, by reason."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from tests.support.plugins.rotation import OUT_OF_TIME

_TEST_FUNCTION = re.compile(rb"^(?:async )?def test_", re.MULTILINE)
_PROGRAM = b'\nif __name__ == "__main__":'


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--left-out-file",
        type=Path,
        metavar="FILE",
        help="append the count of the cases that the run has left out to this file",
    )


def pytest_configure(config: pytest.Config) -> None:
    path = config.option.left_out_file
    if path:
        try:
            path.open("a").close()
        except OSError as error:
            raise pytest.UsageError(f"{error}; give --left-out-file a writable file") from error
    if path or config.option.rotate_for_s is not None:
        config.pluginmanager.register(LeftOut(config))


def _uncollected(tests: Path, collected: set[Path]) -> Counter[str]:
    """Count test functions in files without a case, and programs in folders without one."""
    counts: Counter[str] = Counter()
    for folder in sorted(tests.iterdir()):
        if not folder.is_dir() or folder.name == "support":
            continue
        files = set(folder.rglob("*.py"))
        where = f"in tests/{folder.name}: not collected by this run"
        for path in sorted(files - collected):
            source = path.read_bytes()
            counts[f"test functions {where}"] += len(_TEST_FUNCTION.findall(source))
            if files.isdisjoint(collected) and (path.stem == "__main__" or _PROGRAM in source):
                counts[f"programs {where}"] += 1
    return counts


class LeftOut:
    """The counting hooks. Only a rotating run counts the whole suite, so CI lists that once."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._collected: set[Path] = set()
        self._long_cases = 0
        self._unselected: dict[str, int] = {}

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self._collected.add(item.path)

    def pytest_deselected(self, items: list[pytest.Item]) -> None:
        self._long_cases += sum(item.get_closest_marker("long") is not None for item in items)

    def pytest_collection_finish(self) -> None:
        if self._config.option.rotate_for_s is None:
            return
        self._unselected["cases: long, for make test-long"] = self._long_cases
        self._unselected.update(_uncollected(self._config.rootpath / "tests", self._collected))
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput["unselected"] = self._unselected

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        """All workers collect the same cases. One that has died has no output."""
        self._unselected.update(getattr(node, "workeroutput", {}).get("unselected", {}))

    def pytest_unconfigure(self) -> None:
        """Print the counts after pytest's own summary."""
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if hasattr(self._config, "workerinput") or not terminal.stats:
            return
        counts = Counter({f"cases: {OUT_OF_TIME}": len(terminal.stats.get(OUT_OF_TIME, ()))})
        for report in terminal.stats.get("skipped", ()):
            unit = "files" if report.when == "collect" else "cases"
            counts[f"{unit}: skipped, {report.longrepr[2].removeprefix('Skipped: ')}"] += 1
        counts.update(self._unselected)
        rows = "".join(f"{count:7} {reason}\n" for reason, count in counts.items() if count)
        selection = self._config.option.markexpr or "all cases"
        text = f"Left out by the run of '{selection}':\n" + (rows or "      0 cases\n")
        terminal.write(text)
        if path := self._config.option.left_out_file:
            with path.open("a") as file:
                file.write(text)

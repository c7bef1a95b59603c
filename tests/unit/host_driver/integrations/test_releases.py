"""Engines whose release does not fit are refused by name and version; other errors stay."""

from __future__ import annotations

import abc
import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from host_driver.integrations.releases import Engine
from kvlane.errors import ConfigError

ENGINE = Engine("Motor", "motor_of_tests", ("2.0", "2.1"), ("motor-gpu", "motor-cpu"))
MODULE = """
def start(speed): ...
class Config: ...
"""


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Release 3.0 of an engine whose module and distribution have different names."""
    (tmp_path / ENGINE.package).mkdir()
    (tmp_path / ENGINE.package / "__init__.py").write_text(MODULE)
    (tmp_path / ENGINE.package / "needy.py").write_text("import motor_of_others")
    (tmp_path / "user_of_motor.py").write_text(f"from {ENGINE.package} import Turbine")
    about = tmp_path / "motor_cpu-3.0.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: motor-cpu\nVersion: 3.0\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in [name for name in sys.modules if name.startswith(ENGINE.package)]:
        del sys.modules[name]


def motor() -> Any:
    return importlib.import_module(ENGINE.package)


@pytest.mark.parametrize(
    ("use", "named"),
    [
        (lambda: importlib.import_module("user_of_motor"), "Turbine"),
        (lambda: importlib.import_module(f"{ENGINE.package}.wheels"), "wheels"),
        (lambda: motor().stop, "stop"),
        (lambda: motor().Config.speed, "speed"),
        (lambda: motor().Config().speed, "speed"),
        (lambda: motor().start(1, gear=2), "gear"),
        (lambda: motor().start(1, 2), "positional"),
        (lambda: motor().start(), "speed"),
    ],
    ids=[
        *("name", "module", "of a module", "of a class", "of an object"),
        *("keyword", "too many arguments", "too few arguments"),
    ],
)
def test_what_a_release_lacks_is_refused_by_name_and_version(
    use: Callable[[], object], named: str
) -> None:
    refused = rf"Motor 3\.0 .*{named}.*Motor 2\.0 or 2\.1"
    with pytest.raises(ConfigError, match=refused), ENGINE.fitting():
        use()


@pytest.mark.parametrize(
    ("use", "kind"),
    [
        (lambda: importlib.import_module("motor_of_others"), ModuleNotFoundError),
        (lambda: importlib.import_module(f"{ENGINE.package}.needy"), ModuleNotFoundError),
        (lambda: "text".speed, AttributeError),  # type: ignore[attr-defined]
        (lambda: 1 + "text", TypeError),  # type: ignore[operator]
        (lambda: int("text"), ValueError),
    ],
    ids=["another package", "what the engine needs", "our own object", "our own sum", "a value"],
)
def test_errors_that_no_release_causes_stay(
    use: Callable[[], object], kind: type[Exception]
) -> None:
    with pytest.raises(kind) as caught, ENGINE.fitting():
        use()
    assert type(caught.value) is kind


def test_releases_are_compared_by_their_numbers() -> None:
    assert all(map(ENGINE.is_before, ("3.0.1", "3.1rc1", "10.0")))
    assert not any(map(ENGINE.is_before, ("3", "3.0", "2.10")))


def test_an_engine_that_is_not_installed_is_an_import_error() -> None:
    absent = Engine("Absent", "absent_engine", ("1.0",))
    assert absent.version == ""
    with pytest.raises(ModuleNotFoundError, match="absent_engine"), absent.fitting():
        importlib.import_module("absent_engine")


def test_a_method_that_is_new_is_refused_when_the_class_is_made() -> None:
    class Adapter(abc.ABC):
        @abc.abstractmethod
        def load(self) -> None: ...

        @abc.abstractmethod
        def get_memory_tags(self) -> None: ...

    class Old(Adapter):
        def load(self) -> None: ...

    class New(Old):
        def get_memory_tags(self) -> None: ...

    with pytest.raises(ConfigError, match=r"Motor 3\.0 .*get_memory_tags.*Motor 2\.0 or 2\.1"):
        ENGINE.complete(Old)
    assert ENGINE.complete(New) is New

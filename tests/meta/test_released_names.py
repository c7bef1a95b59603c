"""Every name in docs/reference/released-names.txt exists."""

import inspect
import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.repository import ROOT

TEXT = (ROOT / "docs/reference/released-names.txt").read_text()
LINES = [line for line in TEXT.splitlines() if not line.startswith("#")]
RELEASED_NAMES = 4621


def has_attribute(cls: type, name: str) -> bool:
    """Fields and the attributes that a constructor sets count too."""
    if hasattr(cls, name) or name in dir(cls):  # a descriptor may need an instance
        return True
    if any(name in inspect.get_annotations(each) for each in cls.__mro__):
        return True
    return bool(re.search(rf"self\.{name}\b[^=(\n]* = ", inspect.getsource(cls)))


def missing_in_source(module: str, names: list[str]) -> list[str]:
    """An integration imports its engine, which only the environments of ``make engines`` have."""
    source = Path(find_spec(module).origin).read_text()
    pattern = r'(class|def) {0}\b|^ *{0}(:| =)|"{0}"'
    return [name for name in names if not re.search(pattern.format(name), source, re.M)]


def missing(line: str) -> list[str]:
    module, name, *attributes = line.replace(":", " ").split()
    if module.startswith("host_driver.integrations."):
        return missing_in_source(module, [name, *attributes])
    if not hasattr(imported := import_module(module), name):
        return [name]
    return [each for each in attributes if not has_attribute(getattr(imported, name), each)]


def test_all_released_names_exist() -> None:
    assert {line.split()[0]: gone for line in LINES if (gone := missing(line))} == {}


def test_the_list_is_whole() -> None:
    assert sum(len(line.split()) for line in set(LINES)) == RELEASED_NAMES


@pytest.mark.parametrize(
    "line",
    [
        "kvlane.keys:never_was",
        "host_driver.rings:CapsuleRing addr close never_was",
        "host_driver.integrations.sglang:KvlaneHiCache close never_was",
    ],
)
def test_control_missing_name(line: str) -> None:
    assert missing(line) == ["never_was"]

"""Takes one row of a table of private parts out of the installed engine, as a release might."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from host_driver.integrations.private_parts.table import Part
from kvlane.errors import ConfigError


class _Missing:
    """Hides a member of a class, also one that it inherits."""

    def __get__(self, *_: object) -> None:
        raise AttributeError


@contextmanager
def removed(part: Part) -> Iterator[None]:
    """Delete a part, or rename it in the source that sets it."""
    owner, name = part.owner(), part.member
    read = inspect.getsource
    with pytest.MonkeyPatch.context() as patch:
        if isinstance(owner, type):
            patch.setattr(owner, name, _Missing(), raising=False)
        else:
            patch.delattr(owner, name, raising=False)
        type(part).check_all.cache_clear()
        patch.setattr(inspect, "getsource", lambda each: re.sub(rf"\b{name}\b", "new", read(each)))
        yield


def each_part(table: type[Part]) -> pytest.MarkDecorator:
    """Run a test for each row that the installed release must have."""
    rows = [part for part in table if part.is_expected]
    return pytest.mark.parametrize("part", rows, ids=lambda part: part.name)


@contextmanager
def refused_without(part: Part) -> Iterator[None]:
    """Expect an error that names the release and the part."""
    release = f"{part.engine.title} {part.engine.version} does not fit"
    assert part.engine.version
    named = re.escape(release) + ".* it lacks " + re.escape(f"{part.module_name}.{part.path}")
    with removed(part), pytest.raises(ConfigError, match=named):
        yield

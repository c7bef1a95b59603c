"""Takes one row of a table of private parts out of the installed engine, as a release might."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from host_driver.integrations.private_parts.table import Part
from kvlane.errors import ConfigError


@contextmanager
def removed(part: Part) -> Iterator[None]:
    """Delete a part, or rename it in the constructors that give it to each instance."""
    owner, name = part.owner(), part.member
    with pytest.MonkeyPatch.context() as patch:
        for each in getattr(owner, "__mro__", [owner]):
            if name in vars(each):
                patch.delattr(each, name)
            if name in (fields := vars(each).get("__dataclass_fields__", ())):
                patch.delitem(fields, name)
            constructor = inspect.unwrap(each.__init__)
            if (code := getattr(constructor, "__code__", None)) and name in code.co_names:
                names = tuple(f"{old}_now" if old == name else old for old in code.co_names)
                patch.setattr(constructor, "__code__", code.replace(co_names=names))
        yield


@contextmanager
def refused_without(part: Part) -> Iterator[None]:
    """Expect an error that names the release, and the part or a member of it."""
    release = f"{part.engine.title} {part.engine.version} does not fit"
    assert part.engine.version
    named = re.escape(release) + ".* it lacks " + re.escape(f"{part.module_name}.{part.path}")
    type(part).check_all()
    with removed(part), pytest.raises(ConfigError, match=named):
        yield

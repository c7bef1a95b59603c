"""The tables of enums and of settings, from the docstrings of their members."""

import ast
import inspect
import json
from collections.abc import Iterator
from dataclasses import fields
from enum import IntEnum, IntFlag
from itertools import pairwise
from typing import Any

from dpu_agent.nvmeof.wire import Status
from host_driver import FallbackConfig
from host_driver.integrations.lmcache.settings import AdapterSettings
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane import capsule
from reference_tables import row, size, table


def meanings_in(kind: type) -> dict[str, str]:
    """The docstring below each of a class's own members that has one, as Markdown."""
    meanings = {}
    (definition,) = ast.parse(inspect.getsource(kind)).body
    for member, below in pairwise(ast.iter_child_nodes(definition)):
        match member, below:
            case (
                ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                ast.Expr(ast.Constant(str(text))),
            ):
                meanings[name] = text.replace("``", "`")
    return meanings


def enum_table(kind: type[IntEnum] | type[IntFlag], form: str = "{}") -> Iterator[str]:
    """The number in that form, the name and the meaning of each member that has a docstring."""
    yield table("value", "name", "meaning")
    for name, meaning in meanings_in(kind).items():
        yield row(form.format(kind[name].value), f"`{name}`", meaning)


def settings_table(kind: type[Any]) -> Iterator[str]:
    """The fields that a dataclass declares itself."""
    defaults = {each.name: each.default for each in fields(kind)}
    meanings = meanings_in(kind)
    yield table("setting", "default", "meaning")
    for name in inspect.get_annotations(kind):
        yield row(f"`{name}`", _shown(name, defaults[name]), meanings[name])


def _shown(name: str, default: Any) -> str:
    if name.endswith("_bytes"):
        return size(default)
    return {None: "not set", "": "empty"}.get(default) or f"`{json.dumps(default)}`"


TABLES = {
    "opcodes": enum_table(capsule.Opcode, "{:#04x}"),
    "flags": enum_table(capsule.CommandFlags, "{:#06x}"),
    "command statuses": enum_table(capsule.CommandStatus),
    "key statuses": enum_table(capsule.KeyStatus),
    "NVMe statuses": enum_table(Status, "{:02X}h"),
    "connector's settings": settings_table(ConnectorSettings),
    "adapter's settings": settings_table(AdapterSettings),
    "fallback's settings": settings_table(FallbackConfig),
}

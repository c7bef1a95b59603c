"""The kernels of the typed folders take classes and addresses, which mypy can check."""

from __future__ import annotations

import ast

import pytest

from tests.support.repository import module_name, package_files

TYPED = (
    *("dpu_agent", "host_driver.command_queue", "kvlane.transport"),
    *("emulator.roce", "kvlane.transport.shm", "emulator.nic", "emulator.link", "emulator.ibverbs"),
)
UNTYPED = ("dpu_agent.cache.policy", "dpu_agent.upkeep.traffic")
"""Their kernels work on memory of their own, which no block passes."""
UNTYPED_RECORDS = {"int_record", "record_type", "record_accessor"}


def untyped_places(source: str) -> list[str]:
    """The kernels that take or return ``Any``, and the records that have no class."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Name) and node.id in UNTYPED_RECORDS:
            found.append(node.id)
        elif isinstance(node, ast.FunctionDef):
            is_kernel = {"kernel", "shared_kernel"} & set(map(ast.unparse, node.decorator_list))
            annotations = [each.annotation for each in node.args.args] + [node.returns]
            if is_kernel and "Any" in map(ast.unparse, filter(None, annotations)):
                found.append(node.name)
    return found


def test_no_kernel_of_a_typed_folder_takes_any() -> None:
    paths = {module_name(path): path for path in package_files()}
    typed = [name for name in paths if name.startswith(TYPED) and not name.startswith(UNTYPED)]
    sources = {name: paths[name].read_text("utf-8") for name in typed}
    with_kernels = [name for name in typed if "kvlane.kernels" in sources[name]]
    assert with_kernels
    found = {name: places for name in with_kernels if (places := untyped_places(sources[name]))}
    assert found == {}, "docs/internals/kernels.md shows how to declare a record"


@pytest.mark.parametrize(
    ("source", "places"),
    [
        ("@kernel\ndef f(pool: Any) -> int: ...", ["f"]),
        ("@shared_kernel\ndef f(at: int) -> Any: ...", ["f"]),
        ("POOL = int_record('units')", ["int_record"]),
        ("@kernel\ndef f(pool: Pool, at: Address[Any]) -> None: ...\ndef g(x: Any): ...", []),
    ],
)
def test_control_untyped_places(source: str, places: list[str]) -> None:
    assert untyped_places(source) == places

"""Held: an argument of the wrong kind is refused by name, with what to write instead."""

from __future__ import annotations

from typing import Any

import pytest

import host_driver
from host_driver import DriverConfig, Namespace
from host_driver.connection.arguments import read_arguments
from kvlane.errors import ConfigError
from kvlane.keys import root_key

TARGET = "127.0.0.1:9"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"target": "emulated"}, "write 'emulated:'"),
        ({"target": "emulated?link=pcie"}, "write 'emulated:'"),
        ({"target": ("127.0.0.1", 9)}, "pass text, such as"),
        ({"target": None}, "pass text, such as"),
        ({"namespace": "llama"}, r"pass host_driver.Namespace\(name='llama'\)"),
        ({"namespace": {"name": "a", "head_dim": 4}}, r"Namespace\(name='a', head_dim=4\)"),
        ({"namespace": ""}, "pass host_driver.Namespace"),
        ({"config": {"queue_depth": 8}}, r"pass host_driver.DriverConfig\(queue_depth=8\)"),
        ({"config": {}}, r"pass host_driver.DriverConfig\(\)"),
        ({"salt": "secret"}, r"salt is a str; pass bytes, such as text.encode\(\)"),
        ({"salt": 7}, "salt is a int; pass bytes"),
    ],
)
async def test_an_argument_of_the_wrong_kind_is_refused(
    arguments: dict[str, Any], text: str
) -> None:
    given = {"target": TARGET, **arguments}
    with pytest.raises(ConfigError, match=text):
        host_driver.connect_sync(**given)
    with pytest.raises(ConfigError, match=text):
        await host_driver.connect(**given)


def test_defaults_and_every_kind_of_bytes_are_taken() -> None:
    plain = read_arguments(TARGET, None, b"", None)
    assert plain == (TARGET, Namespace(), root_key(Namespace()), DriverConfig())
    for salt in (bytearray(b"salt"), memoryview(b"salt")):
        assert read_arguments(TARGET, None, salt, None).root == root_key(Namespace(), b"salt")


def test_a_host_may_be_called_emulated() -> None:
    assert read_arguments("emulated.example:50057", None, b"", None)
    assert read_arguments("emulated:?link=pcie", None, b"", None)

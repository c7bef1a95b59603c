"""Held: public values pass between processes, connections say why not, and ``help`` tells all."""

from __future__ import annotations

import copy
import dataclasses
import pickle
import pydoc
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import host_driver
from host_driver import Dpu, DriverConfig, KeyStatus, Namespace, SyncDpu
from host_driver.emulated import EmulatedOptions
from kvlane.errors import SessionError

STATUSES = np.array([KeyStatus.OK, KeyStatus.ABORTED], np.uint8)
NUMBERS = np.array([7, 8], np.uint32)
VALUES: dict[str, Any] = {
    "settings": DriverConfig(queue_depth=3),
    "namespace": Namespace(name="n", model="m"),
    "options": EmulatedOptions(seed=3),
    "stored": host_driver.StoreResult(STATUSES),
    "retrieved": host_driver.RetrieveResult(STATUSES, NUMBERS, NUMBERS),
    "status": KeyStatus.ABORTED,
    "key": host_driver.block_key(bytes(32), [1, 2]),
}


@pytest.mark.parametrize("name", VALUES)
def test_values_can_be_pickled_and_copied(name: str) -> None:
    value = VALUES[name]
    for protocol in range(2, pickle.HIGHEST_PROTOCOL + 1):
        assert repr(pickle.loads(pickle.dumps(value, protocol))) == repr(value)
    assert repr(copy.deepcopy(value)) == repr(copy.copy(value)) == repr(value)


@pytest.mark.parametrize("kind", [Dpu, SyncDpu])
def test_a_connection_says_that_it_stays_in_its_process(kind: type) -> None:
    session: Any = SimpleNamespace(short_path=None, pipeline="")
    for use in (pickle.dumps, copy.copy, copy.deepcopy):
        with pytest.raises(SessionError, match="connect there"):
            use(kind(session, bytes(32)))


def test_help_says_where_keys_come_from_and_names_every_setting() -> None:
    text = pydoc.plain(pydoc.render_doc(host_driver))
    assert "block_chain(dpu.root_key, tokens" in text
    settings = pydoc.plain(pydoc.render_doc(DriverConfig))
    assert all(f"``{field.name}``: " in settings for field in dataclasses.fields(DriverConfig))
    options = pydoc.plain(pydoc.render_doc(EmulatedOptions))
    assert all(f"#{field.name}: " in options for field in dataclasses.fields(EmulatedOptions))

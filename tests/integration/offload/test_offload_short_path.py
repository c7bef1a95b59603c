"""A blocking offload call over registered memory takes the short path, with the same outcomes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import host_driver
from host_driver import DriverConfig, KeyStatus, SyncDpu
from host_driver.connection.session import Session
from kvlane.errors import AuthenticationError, ConfigError, DeadlineError, SessionError
from tests.soak.offload import agent_on
from tests.support.driver.driver_calls import frozen, payload

KEY, NONCE = bytes(range(32)), 2**96 - 2
FORMS = pytest.mark.parametrize("form", [np.asarray, list], ids=["array", "list"])


def opened(agent: Any, link: str, **settings: Any) -> SyncDpu:
    config = DriverConfig(device_options={"link": link}, **settings)
    return host_driver.connect_sync(agent.control, config=config)


def registered(dpu: SyncDpu, count: int, nbytes: int) -> np.ndarray:
    """Sources and targets, in a region that the agent knows already."""
    rows = dpu.alloc(2 * count * nbytes).reshape(2, count, nbytes)
    assert dpu.checksum(rows[0], rows[1]).ok.all()
    return rows


def forbid_the_general_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Session, "offload", lambda *_: pytest.fail("the general path was taken"))


@pytest.fixture(scope="module", params=["pcie", "udp"])
def agent(request: pytest.FixtureRequest) -> Iterator[tuple[Any, str]]:
    with agent_on(request.param, "emulator") as running:
        yield running, request.param


@pytest.fixture
def dpu(agent: tuple[Any, str]) -> Iterator[SyncDpu]:
    with opened(*agent) as connection:
        yield connection


@pytest.mark.slow
@FORMS
@pytest.mark.parametrize("nbytes", [1, 1 << 20])
@pytest.mark.parametrize("order", [1, -1])
def test_rows_are_encrypted_with_their_nonces(
    dpu: SyncDpu, monkeypatch: pytest.MonkeyPatch, form: Any, nbytes: int, order: int
) -> None:
    sources, targets = registered(dpu, 4, nbytes + 40)
    sources = sources[::order, 3 : 3 + nbytes]
    sources[:] = payload(4, nbytes)
    sources.flags.writeable = False
    forbid_the_general_path(monkeypatch)
    before = dpu.counters()["offload_agent_buffers"]
    result = dpu.encrypt(form(sources), form(targets), key=KEY, nonce=NONCE.to_bytes(12, "big"))
    for i, output in enumerate(result.outputs):
        nonce = ((NONCE + i) % 2**96).to_bytes(12, "big")
        assert bytes(output) == nonce + AESGCM(KEY).encrypt(nonce, sources[i].tobytes(), b"")
    assert not result.on_host.any()
    assert dpu.counters()["offload_agent_buffers"] == before + 4


@pytest.mark.hard
@pytest.mark.slow
@FORMS
def test_a_wrong_tag_is_wiped(dpu: SyncDpu, monkeypatch: pytest.MonkeyPatch, form: Any) -> None:
    plain, sealed = registered(dpu, 3, 128)
    plain[:] = expected = payload(3, 128)
    forbid_the_general_path(monkeypatch)
    dpu.encrypt(plain[:, :100], sealed, key=KEY)
    sealed[1, 50] ^= 1
    with pytest.raises(AuthenticationError, match=r"sources\[1\]") as raised:
        dpu.decrypt(form(sealed), form(plain), key=KEY)
    expected[1] = 0
    assert np.array_equal(plain, expected)
    assert raised.value.results.statuses.tolist() == [0, KeyStatus.BAD_TAG, 0]
    assert raised.value.results.lengths.tolist() == [100, 0, 100]


def test_the_host_finishes_what_the_agent_leaves(
    dpu: SyncDpu, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources, targets = registered(dpu, 2, 64)
    forbid_the_general_path(monkeypatch)
    result = dpu.offload(
        [host_driver.Step("lz4"), host_driver.Step("crc32c")], sources, targets[:, :4]
    )
    assert result.statuses.tolist() == [KeyStatus.BAD_LENGTH] * 2
    assert result.on_host.all()


def test_other_calls_take_the_general_path(dpu: SyncDpu) -> None:
    sources, targets = registered(dpu, 2, 64)
    assert dpu.checksum(sources, np.zeros((2, 4), np.uint8)).ok.all()
    assert dpu.checksum(sources[:, :0], targets).ok.all()
    assert dpu.encrypt(sources[:, :9], targets, key=KEY, aad=bytes(500)).ok.all()
    with pytest.raises(ConfigError, match="pass equally many"):
        dpu.checksum(sources, targets[:1])
    with pytest.raises(ConfigError, match="not contiguous"):
        dpu.checksum(sources[:, ::2], targets)
    targets.flags.writeable = False
    with pytest.raises(ConfigError, match="read-only"):
        dpu.checksum(sources, targets)
    dpu.close()
    with pytest.raises(SessionError):
        dpu.checksum(sources, sources)
    with pytest.raises(SessionError):
        dpu.offload([], sources, sources)


@pytest.mark.slow
@pytest.mark.parametrize("link", ["pcie", "udp"])
def test_a_frozen_agent_ends_the_call_with_its_results(
    link: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with agent_on(link, "emulator") as agent, opened(agent, link, operation_timeout_ms=5000) as dpu:
        sources, targets = registered(dpu, 2, 1 << 20)
        forbid_the_general_path(monkeypatch)
        with frozen(agent.process.pid), pytest.raises(host_driver.errors.KvlaneError) as raised:
            dpu.checksum(sources, targets)
    assert link == "udp" or isinstance(raised.value, DeadlineError)
    assert raised.value.results.statuses.tolist() == [KeyStatus.ABORTED] * 2
    assert not raised.value.results.ok.any()

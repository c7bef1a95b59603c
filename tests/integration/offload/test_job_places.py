"""The host runs a lone cipher or CRC itself where sending it would take copies, and says so."""

import google_crc32c
import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import host_driver
from host_driver import DriverConfig, KeyStatus, Step
from kvlane.errors import AuthenticationError, SessionError
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import payload

KEY, NBYTES = bytes(range(32)), 32 << 10
AES, CRC = Step("aes-256-gcm", key=KEY), Step("crc32c", digest_only=True)


@pytest.fixture(scope="module")
def agent():
    with AgentProcess("--capacity=16MiB", "--set=device.transports=[shm,tcp]") as running:
        yield running


@pytest.fixture(params=["shm", "tcp"])
def dpu(agent, request):
    config = DriverConfig(transports=request.param)
    with host_driver.connect_sync(agent.control, config=config) as connection:
        connection.is_tcp = request.param == "tcp"
        yield connection


def rows(dpu, is_registered, count=6, nbytes=NBYTES + 40):
    memory = dpu.alloc(count * nbytes) if is_registered else np.zeros(count * nbytes, np.uint8)
    return memory.reshape(count, nbytes)


def runs_on_host(dpu, steps, sources, into):
    """Run a job, and compare its result with the counters of both ends."""
    counters, commands = dpu.counters(), sum(dpu.stats().commands.values())
    result = dpu.offload(steps, sources, into)
    (on_host,) = set(result.on_host.tolist())
    names = "offload_agent_buffers", "offload_host_buffers"
    counted = [dpu.counters()[name] - counters[name] for name in names]
    assert counted == ([0, len(sources)] if on_host else [len(sources), 0])
    assert (sum(dpu.stats().commands.values()) == commands) == on_host
    assert result.ok.all()
    return on_host


def opened(sealed, aad=b""):
    return AESGCM(KEY).decrypt(bytes(sealed[:12]), bytes(sealed[12:]), aad)


@pytest.mark.parametrize("form", [np.asarray, list], ids=["array", "list"])
@pytest.mark.parametrize("registered", [(0, 0), (0, 1), (1, 0), (1, 1)])
def test_a_cheap_step_goes_to_the_agent_only_without_copies(dpu, form, registered):
    sources, into = rows(dpu, registered[0])[:, :NBYTES], rows(dpu, registered[1])
    sources[:] = payload(6, NBYTES)
    assert runs_on_host(dpu, AES, form(sources), form(into)) == (dpu.is_tcp or not all(registered))
    assert [opened(row[: NBYTES + 28]) for row in into] == list(map(bytes, sources))
    assert not into[:, NBYTES + 28 :].any()
    assert len({bytes(row[:12]) for row in into}) == len(into)
    assert runs_on_host(dpu, CRC, form(sources), form(into)) == (dpu.is_tcp or not registered[0])
    assert bytes(into[5, :4]) == google_crc32c.value(bytes(sources[5])).to_bytes(4, "little")


def test_dearer_steps_and_many_short_buffers_go_to_the_agent(dpu):
    sources, into = payload(6, NBYTES), rows(dpu, False)
    for steps in (Step("sha256"), Step("lz4"), [AES, Step("crc32c")]):
        assert not runs_on_host(dpu, steps, sources[:, :-1000], into)
    assert not runs_on_host(dpu, AES, sources[:, :100], into)
    assert runs_on_host(dpu, AES, sources[:4, :100], into[:4])


def test_the_host_keeps_the_rules_of_a_job(dpu):
    plain, into = payload(2, 100), rows(dpu, False, 2, 128)
    into[:, :100] = plain
    assert dpu.encrypt(into[:, :100], into, key=KEY).on_host.all()
    assert list(map(opened, into)) == list(map(bytes, plain))
    assert opened(dpu.encrypt(plain, into, key=KEY, aad=b"a").outputs[1], b"a") == bytes(plain[1])
    assert (
        dpu.encrypt(plain, into[:, :127], key=KEY).statuses.tolist() == [KeyStatus.BAD_LENGTH] * 2
    )
    dpu.encrypt(plain, into, key=KEY, nonce=bytes(12))
    assert into[:, 11].tolist() == [0, 1]
    into[0, 20] ^= 1
    with pytest.raises(AuthenticationError):
        dpu.decrypt(into, into, key=KEY)
    assert not into[0].any()
    assert bytes(into[1, :100]) == bytes(plain[1])
    dpu.close()
    with pytest.raises(SessionError):
        dpu.encrypt(plain, into, key=KEY)

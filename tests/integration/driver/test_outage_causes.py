"""A connection that retries logs, once, why an agent that has come does not end its outage."""

from __future__ import annotations

import logging
from contextlib import closing

import pytest

import host_driver
from host_driver import FallbackConfig, Namespace
from host_driver.integrations.agent_link import AgentLink
from host_driver.outage_causes import OutageCauses
from kvlane.errors import AgentUnreachableError, PermissionDeniedError
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

CHAT = Namespace(name="chat", kv_dtype="bfloat16")
SMALL = "--capacity=1MiB", "--block-bytes=16KiB"
QUICK = FallbackConfig(heartbeat_ms=20, missed_beats=1500, good_beats=1)


def errors_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "cause"),
    [("--set=tenants.chat={pipeline: int8}", "int8"), ("--link=pcie", "pcie")],
)
def test_an_agent_that_cannot_be_used_is_named_once_and_used_when_mended(
    address: str, option: str, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    config = host_driver.DriverConfig(device_options={"link": "udp"})
    with (
        host_driver.connect_sync_with_fallback(
            address, namespace=CHAT, config=config, fallback=QUICK
        ) as dpu,
        closing(AgentLink(address, CHAT, config=config, deadline_ms=30_000)) as link,
    ):
        with AgentProcess(*SMALL, f"--listen={address}", option):
            wait_until(lambda: len(errors_in(caplog)) >= 2)
            assert not dpu.health().uses_agent
        with AgentProcess(*SMALL, f"--listen={address}"):
            wait_until(lambda: dpu.health().uses_agent and link.is_up)
    assert [cause in told for told in errors_in(caplog)] == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["kill", "terminate"])
def test_a_connection_that_returns_by_itself_never_asks_to_connect_anew(
    end: str, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        AgentProcess(*SMALL) as agent,
        host_driver.connect_sync_with_fallback(
            agent.control, namespace=CHAT, fallback=QUICK
        ) as dpu,
    ):
        wait_until(lambda: dpu.health().uses_agent)
        getattr(agent.process, end)()
        wait_until(lambda: "going on without the agent" in caplog.text)
    assert "connect anew" not in caplog.text


def test_causes_differ_by_their_words_and_not_by_details(caplog: pytest.LogCaptureFixture) -> None:
    causes = OutageCauses(logging.getLogger(__name__))
    for attempt in range(3):
        causes.tell(AgentUnreachableError(f"no agent ({'x' * attempt}). Start one."))
        causes.tell(AgentUnreachableError(f"no agent ({'x' * attempt}). Check TLS."))
        causes.tell(PermissionDeniedError(f"session {attempt} is refused"))
    causes.forget()
    causes.tell(PermissionDeniedError("session 3 is refused"))
    assert [each.levelname for each in caplog.records] == ["WARNING", "WARNING", "ERROR", "ERROR"]

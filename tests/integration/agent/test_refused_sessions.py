"""A refused session shows in the status, the metrics and the log."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection

import pytest
from click.testing import CliRunner

import host_driver
from host_driver import Namespace, errors
from kvlane_tools.command_line.status import status
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until


@pytest.mark.parametrize(
    ("most", "dtype", "error", "cause"),
    [
        (1, "float16", errors.CapacityError, "sessions.max_sessions"),
        pytest.param(2, "int8", errors.NamespaceMismatchError, "kv_dtype", marks=pytest.mark.slow),
    ],
)
def test_a_refused_session_shows_in_status_metrics_and_log(most, dtype, error, cause):
    options = f"--set=sessions.max_sessions={most}", "--metrics=127.0.0.1:0", "--capacity=32MiB"
    with AgentProcess(*options) as agent:

        def screen():
            return " ".join(CliRunner().invoke(status, [agent.control]).output.split())

        with host_driver.connect_sync(agent.control, namespace=Namespace(kv_dtype="float16")):
            assert "trouble none" in screen()
            for _ in range(3):
                with pytest.raises(error):
                    host_driver.connect_sync(agent.control, namespace=Namespace(kv_dtype=dtype))
            wait_until(lambda: "condition sessions_refused" in screen())
            told = screen()
        with closing(HTTPConnection(agent.metrics)) as page:
            page.request("GET", "/metrics")
            metrics = page.getresponse().read().decode()
        log = agent.end()[2]
    assert all(each in told for each in (f"1 of {most} session", cause, "refused_sessions 3"))
    assert "kvlane_refused_sessions_total 3" in metrics
    assert 'kvlane_condition{condition="sessions_refused"} 1' in metrics  # KvlaneCondition's series
    assert "refused: a session (" in log

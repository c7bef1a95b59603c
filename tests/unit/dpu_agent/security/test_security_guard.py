"""The policy's file, the guard's decisions, and the settings and certificates that they need."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from dpu_agent.base.interface import Applicant
from dpu_agent.security.config import SecurityConfig
from dpu_agent.security.guard import Guard, prepare_protection
from dpu_agent.security.policy import parse_policy
from host_driver import DriverConfig, Namespace
from host_driver.control import AgentCapabilities
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.naming import of_tenant
from kvlane.base.settings.config import load_mapping
from kvlane.control.tls import TlsDirectory, is_agent, make_certificates
from kvlane.control.v1.control_pb2 import GetStatsResponse
from kvlane.errors import ConfigError, PermissionDeniedError
from kvlane_tools.command_line.agent_report import AgentReport
from kvlane_tools.command_line.status import screen
from kvlane_tools.report.terminal import terminal_text
from tests.support.agent.secured_agent import HOST, POLICY


def guard_in(folder: Path, **settings: Any) -> Guard:
    make_certificates(folder, ["dpu.example"], ["ann"])
    (folder / "policy").write_text(POLICY)
    return Guard(SecurityConfig(str(folder / "agent"), False, str(folder / "policy"), **settings))


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        (POLICY, "", "line 1: the list of rules is missing"),
        (HOST + "bob", "bob", "line 7: 'bob' is not valid"),
        ("[ann*]", "[*]", "line 5: .*lone star"),
        ("[ann*]", "[a*n]", "line 5: "),
        ("[ann*]", "ann, bob", "line 5: "),
        ("[ann*]", "[[ann]]", "line 5: .*nested"),
        ("[ann*]", "\0", "line 5: .*UTF-8"),
        ("[ann*]", r'"\UFFFFFFFF"', "line 5: .*escape"),
        ("delete", "administer", "line 6: administer covers all"),
        ("    namespaces: [bob]\n", "", "line 7: the rule has no namespaces"),
        ("service_class", "class", "line 10: 'class' is an unknown key"),
        ("service_class", "operations", "line 10: operations is given twice"),
        ("batch", "[batch, realtime]", "line 10: .*several"),
    ],
)
def test_a_mistake_names_its_line(old: str, new: str, told: str) -> None:
    with pytest.raises(ConfigError, match=f"policy.yaml, {told}"):
        parse_policy(POLICY.replace(old, new).encode(), "policy.yaml")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_policy_from_windows_keeps_its_names(encoding: str) -> None:
    text = POLICY.replace("[bob]", "[007, no]").replace("\n", "\r\n")
    policy = parse_policy(text.encode(encoding), "")
    granted = [name for name in ("007", "7", "no", "not") if policy.operations(HOST + "bob", name)]
    assert granted == ["007", "no"]
    assert not policy.knows(HOST + "bobby")


@pytest.mark.parametrize(
    ("host", "wanted", "given"),
    [("ann", "realtime", "realtime"), ("bob", "realtime", "batch"), ("bob", *["background"] * 2)],
)
def test_the_policy_caps_the_class(tmp_path: Path, host: str, wanted: str, given: str) -> None:
    terms = guard_in(tmp_path).terms_of(Applicant(HOST + host, host, wanted, offers_psp=True))
    assert (terms.service_class, terms.isolates_keys, terms.protects) == (given, True, True)


def test_plain_roce_is_asked_for_by_name(tmp_path: Path) -> None:
    strict, lax = guard_in(tmp_path), guard_in(tmp_path, data_path="plain")
    with pytest.raises(PermissionDeniedError):
        strict.terms_of(Applicant(HOST + "ann", "ann"))
    assert not lax.terms_of(Applicant(HOST + "ann", "ann")).protects
    assert lax.terms_of(Applicant(HOST + "ann", "ann", offers_psp=True)).protects
    assert DriverConfig(tls_directory=tmp_path).wants_psp()
    nic_without_psp: Any = object()
    assert prepare_protection(nic_without_psp, lax.config) == "none"
    with pytest.raises(ConfigError, match="cannot encrypt"):
        prepare_protection(nic_without_psp, strict.config)


@pytest.mark.parametrize("settings", [{"data_path": "psp"}, {"policy_file": "policy.yaml"}])
def test_settings_that_need_tls(settings: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="set tls_directory"):
        load_mapping(SecurityConfig, settings)


def test_the_status_tells_that_networks_are_served_without_tls() -> None:
    lax = Guard(SecurityConfig(trusted_networks=("192.0.2.0/24",)))
    offered = AgentCapabilities((1, 1, 0), frozenset(lax.features()), 1, 1, 1, 1, "", b"")
    assert "without TLS" in terminal_text(*screen(AgentReport.of(offered, GetStatsResponse()), 24))


def test_an_engine_takes_the_tls_directory_and_a_tenant() -> None:
    class Given(EngineSettings):
        OPTION, POSITIVE = "extra", ()

    values = {"tls_directory": "tls", "tenant": "ann", "driver": {"data_path": "psp"}}
    settings = Given.from_mapping({"target": "dpu:1", **values})
    assert settings.driver.tls_directory == "tls"
    named = of_tenant(settings.tenant, Namespace(name="x" * 127 + "y"))
    assert named.name == "ann/" + "x" * 123 + "y"


def test_unusable_certificates_name_the_cause(tmp_path: Path) -> None:
    make_certificates(tmp_path, [], ["ann"])
    make_certificates(tmp_path, ["::1"], [], days=-1)
    for name, told in (("ann", "is no agent"), ("agent", "renew it"), ("none", "cannot be read")):
        with pytest.raises(ConfigError, match=told):
            TlsDirectory(tmp_path / name, of_agent=True)
    assert not any(map(is_agent, (HOST + "agent", "spiffe://agent/x", "spiffe://x/agents")))
    assert {key.stat().st_mode & 0o777 for key in tmp_path.glob("*/key.pem")} == {0o600}


@pytest.mark.parametrize(
    ("agent", "host"), [("dpu:50057", "a"), ("0.0.0.0", "a"), ("dpu", "../a"), ("dpu", "agent")]
)
def test_a_wrong_name_writes_nothing(tmp_path: Path, agent: str, host: str) -> None:
    with pytest.raises(ConfigError):
        make_certificates(tmp_path / "tls", [agent], [host])
    assert not list(tmp_path.iterdir())

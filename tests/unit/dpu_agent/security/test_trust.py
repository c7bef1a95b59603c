"""The lists of trusted callers, the start without one, and the record of refusals."""

from __future__ import annotations

import subprocess
import sys
from ipaddress import ip_address

import pytest

from dpu_agent.base.refusals import Refusals
from dpu_agent.config import AgentConfig
from dpu_agent.security.config import SecurityConfig
from dpu_agent.security.trust import Trust, require_named_callers
from kvlane.base.settings.config import load_mapping
from kvlane.base.system.peers import Peer
from kvlane.errors import ConfigError, PermissionDeniedError
from kvlane.limits import MAX_TRUSTED
from kvlane_tools.command_line.overrides import add_settings, trusting
from tests.support.requirements import lacking

OPEN = [
    "control.listen=0.0.0.0:1",
    "control.listen='[::]:1'",
    "metrics.listen=192.0.2.7:1",
    "events.endpoint=tcp://*:1",
    "events.endpoint=ipc://a events.replay_endpoint=tcp://192.0.2.7:*",
    "nvmeof.listen=tcp://127.0.0.1:1,rdma://192.0.2.7:1",
    "cluster.listen=192.0.2.7:1 cluster.key_file=keys",
]


def check_start(settings, networks=()):
    add_settings(mapping := {}, settings.split())
    config = trusting(load_mapping(AgentConfig, mapping), networks)
    require_named_callers(config.security, config.hosts_for_callers())


@pytest.mark.parametrize("settings", OPEN)
def test_a_start_beyond_loopback_needs_tls_or_a_trusted_network(settings):
    for more in "", "security.trusted_users=root":
        with pytest.raises(ConfigError, match=r"--trust NETWORK.*security\.tls_directory"):
            check_start(f"{settings} {more}")
    check_start(settings, ["192.0.2.0/24"])
    check_start(f"{settings} security.tls_directory=tls nvmeof.allow_unauthenticated=true")
    strict = "security.require_tls=true nvmeof.allow_unauthenticated=true"
    with pytest.raises(ConfigError, match="require_tls"):
        check_start(f"{settings} {strict}", ["192.0.2.0/24"])


def test_probes_and_nvme_ports_with_keys_need_no_list():
    check_start("control.health_listen=0.0.0.0:1")
    check_start("nvmeof.listen=tcp://192.0.2.7:1 nvmeof.keys_file=keys")
    check_start("control.listen=localhost:1 security.require_tls=true")


@pytest.mark.parametrize(
    ("written", "inside", "outside"),
    [
        ("10.0.0.7", "10.0.0.7", "10.0.0.8"),
        ("10.0.0.7/24", "10.0.0.200", "10.0.1.7"),
        ("10.0.0.0/255.255.0.0", "10.0.9.9", "::1"),
        ("192.0.2.1, FD00::/8", "fd00::9", "fe80::9"),
    ],
)
def test_a_network_admits_only_its_hosts(written, inside, outside):
    trust = Trust(trusting(AgentConfig(), [written]).security)
    trust.admit(Peer(ip_address(inside)), "a port")
    with pytest.raises(PermissionDeniedError, match=f"the host {outside}; add {outside} to"):
        trust.admit(Peer(ip_address(outside)), "a port")
    assert trust.refusals.count == 1


@pytest.mark.parametrize("called", ["10.0.0.7", "fd00::7", "127.0.0.1", "::1"])
@pytest.mark.parametrize(
    ("written", "admits"),
    [
        ("10.0.0.0/24, fd00::/8", False),
        ("10.0.0.7", False),
        ("0.0.0.0/0, ::/0", False),
        ("127.0.0.1", True),
        ("127.0.0.0/8", True),
        ("::1", True),
    ],
)
def test_only_a_trusted_loopback_address_admits_local_users(written, admits, called):
    trust = Trust(trusting(AgentConfig(), [written]).security)
    assert trust.covers(Peer(ip_address(called), user=61003)) == admits


@pytest.mark.parametrize("text", ["", "gpu1", "10.0.0.0/33", "10.0.0.*", "10.0.0.1:50057"])
def test_a_text_that_is_no_network_is_an_error(text):
    with pytest.raises(ConfigError, match="no address or network"):
        trusting(AgentConfig(), [text])


def test_an_unknown_user_and_too_long_a_list_are_errors():
    with pytest.raises(ConfigError, match="no such user"):
        Trust(SecurityConfig(trusted_users=("no-such-user",)))
    with pytest.raises(ConfigError, match=str(MAX_TRUSTED)):
        trusting(AgentConfig(), ["10.0.0.1"] * (MAX_TRUSTED + 1))


def test_a_flood_of_refusals_is_counted_whole_and_logged_rarely(caplog):
    now_s = 0.0
    refusals = Refusals("refused", lambda: now_s)
    for number in range(1000):
        refusals.note(f"host {number}", "at a port\n")
    for port in range(100):
        refusals.note("host 992", f"at port {port}")
    assert refusals.count == 1100
    assert len(caplog.records) == 8
    cause = refusals.causes()["refused"]
    assert (cause.count("host"), "host 999" in cause, "\n" in cause) == (8, True, False)
    now_s = 301
    assert refusals.causes() == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "trusted", "is_refused"),
    [([], [], True), (["--map-root-user"], ["65534"], True), (["--map-root-user"], [], False)],
)
def test_the_number_of_unmapped_users_is_never_trusted(options, trusted, is_refused):
    if subprocess.run(["unshare", "--user", "true"], check=False).returncode:
        lacking("user namespaces")
    program = (
        "from dpu_agent.security.trust import SecurityConfig, Trust\n"
        f"Trust(SecurityConfig(trusted_users={tuple(trusted)}))"
    )
    command = ["unshare", "--user", *options, sys.executable, "-c", program]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == is_refused
    assert ("appear as user 65534" in ended.stderr) == is_refused

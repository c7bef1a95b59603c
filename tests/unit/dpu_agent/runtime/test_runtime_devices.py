"""The settings decide an agent's transports, and the address of its emulated NIC."""

import pytest

from dpu_agent.config import AgentConfig
from dpu_agent.runtime.devices import devices_of
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError
from kvlane_tools.command_line.overrides import add_settings

TLS = "security.tls_directory=/tls"
GPU = "device.verbs=ibverbs hbm.memory=cuda hbm.capacity_bytes=1GiB"


def config_of(settings):
    add_settings(mapping := {}, settings.split())
    return load_mapping(AgentConfig, mapping, "settings")


@pytest.mark.parametrize(
    ("settings", "transports"),
    [
        ("", "shm tcp udp"),
        ("device.options.listen=127.0.0.1:9", "shm tcp udp"),
        ("device.verbs=ibverbs", "shm rdma tcp"),
        ("device.verbs=ibverbs device.transports=rdma", "rdma"),
        ("device.transports=tcp,shm", "tcp shm"),
        (TLS, "tcp udp"),
        (f"{TLS} device.shared_directory=/run/kvlane", "shm tcp udp"),
        (GPU, "rdma"),
        ("device.options.link=pcie", "shm"),
        *((f"device.options.{each}", "udp") for each in ("link=udp", "faults=x", "pcap=x")),
        *((f"device.options.{each}", "udp") for each in ("trace=x", "switch=x")),
    ],
)
def test_the_settings_decide_the_transports(settings, transports):
    config = config_of(settings)
    assert config.transports() == tuple(transports.split())
    assert len(devices_of(config)) == len(config.transports())


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ("device.transports=quic", "is no transport"),
        ("device.transports=rdma", "set verbs to ibverbs"),
        ("device.transports=tcp device.options.faults=drop=1", "allows only udp"),
        (f"device.transports=shm {TLS}", "needs a folder"),
        (f"device.transports=tcp {GPU}", "only an RDMA device"),
        ("device.shared_directory=run", "absolute"),
        ("device.shared_directory=/run device.transports=tcp", "add shm"),
    ],
)
def test_an_impossible_transport_is_refused(settings, error):
    with pytest.raises(ConfigError, match=error):
        config_of(settings)


@pytest.mark.parametrize(
    ("settings", "address"),
    [
        ("control.listen=127.0.0.7:1", "127.0.0.7:0"),
        ("control.listen='[::1]:1'", "127.0.0.1:0"),
        ("control.listen=127.0.0.7:1 device.options.listen=127.0.0.8:9", "127.0.0.8:9"),
    ],
)
def test_the_data_address_follows_the_control_address(settings, address):
    assert devices_of(config_of(settings))[0][1]["listen"] == address

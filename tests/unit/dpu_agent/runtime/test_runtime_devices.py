"""The settings decide an agent's transports, and the address of its emulated NIC."""

import pytest

from dpu_agent.cluster.fetching.opening import backend_of, member_transports
from dpu_agent.config import AgentConfig
from dpu_agent.runtime.devices import devices_of
from host_driver import DriverConfig
from host_driver.connection.choice import device_config
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError
from kvlane.transport.verbs.transports import TransportOffer, memory_domain, transport_of
from kvlane_tools.command_line.overrides import add_settings

TLS = "security.tls_directory=/tls"
GPU = "device.verbs=ibverbs hbm.memory=cuda hbm.capacity_bytes=1GiB"


def config_of(settings):
    add_settings(mapping := {}, settings.split())
    return load_mapping(AgentConfig, mapping, "settings")


@pytest.mark.parametrize(
    ("settings", "transports"),
    [
        ("", "shm tcp"),
        ("device.transports=udp,tcp", "udp tcp"),
        ("device.options.listen=127.0.0.1:9", "shm tcp udp"),
        ("device.verbs=ibverbs", "shm rdma tcp"),
        ("device.verbs=ibverbs device.transports=rdma", "rdma"),
        ("device.transports=tcp,shm", "tcp shm"),
        (TLS, "tcp"),
        (f"{TLS} device.shared_directory=/run/kvlane", "shm tcp"),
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
    assert devices_of(config_of(f"device.transports=udp {settings}"))[0][1]["listen"] == address


@pytest.mark.parametrize(
    ("settings", "near"),
    [
        ("control.listen=192.0.2.7:1", "192.0.2.7"),
        ("control.listen='[2001:db8::7]:1'", "2001:db8::7"),
        ("control.listen=0.0.0.0:1", None),
        ("control.listen=192.0.2.7:1 device.options.near=cpu", "cpu"),
        ("control.listen=192.0.2.7:1 device.options.device=mlx5_0", None),
    ],
)
def test_the_rdma_port_follows_the_control_address(settings, near):
    assert devices_of(config_of(f"device.verbs=ibverbs {settings}"))[0][1].get("near") == near


@pytest.mark.parametrize(
    ("settings", "first"),
    [
        ("", "tcp"),
        ("device.verbs=ibverbs", "rdma"),
        ("device.verbs=ibverbs device.transports=shm,tcp", "tcp"),
        ("device.transports=shm,tcp,udp", "udp"),
        ("device.transports=shm", "shm"),
    ],
)
def test_shm_allocates_the_store_only_if_it_is_alone(settings, first):
    assert transport_of(*devices_of(config_of(settings))[0]) == first


@pytest.mark.parametrize(("name", "traffic_class"), [("shm", 0), ("rdma", 104), ("tcp", 0)])
def test_agent_node_and_host_agree_on_the_traffic_class(name, traffic_class):
    config = config_of("device.verbs=ibverbs device.options.traffic_class=104")
    host = DriverConfig(verbs="ibverbs", device_options={"traffic_class": 104})
    offer = TransportOffer(name, memory_domain=memory_domain())
    of_agent = {transport_of(*each): each[1] for each in devices_of(config)}[name]
    of_node = backend_of(config, name)[1]
    of_host = device_config(host, offer, "127.0.0.1:1").device_options
    classes = {each.get("traffic_class", 0) for each in (of_agent, of_node, of_host)}
    assert classes == {traffic_class}


@pytest.mark.parametrize(
    ("settings", "has_udp"),
    [
        ("", False),
        ("cluster.device_options.listen=127.0.0.1:9", True),
        ("cluster.device_options.listen=127.0.0.1:9 device.transports=tcp", False),
        ("device.transports=tcp,udp", True),
        ("device.options.link=pcie", False),
        ("device.options.link=pcie cluster.device_options.listen=127.0.0.1:9", True),
        ("device.options.link=udp", True),
    ],
)
def test_a_node_has_an_emulated_nic_only_if_a_setting_asks_for_it(settings, has_udp):
    assert ("udp" in member_transports(config_of(settings))) == has_udp

"""A host takes the RDMA device that is nearest to its GPU or its processors."""

from __future__ import annotations

import os

import pytest

from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from kvlane.errors import ConfigError
from kvlane.transport.hardware import sysfs
from kvlane.transport.hardware.backend import open_device
from kvlane.transport.hardware.nearest import nearest_first

NAMES = [f"kvlane{number}" for number in range(5)]
SWITCH, OTHER_SWITCH = (
    "pci0000:00/0000:00:01.0/0000:01:00.0",
    "pci0000:80/0000:80:01.0/0000:81:00.0",
)
NICS = {
    "kvlane0": ("pci0000:00/0000:00:02.0/0000:0a:00.0", 0),
    "kvlane1": (f"{SWITCH}/0000:02:00.0/0000:03:00.0", 0),
    "kvlane2": (f"{SWITCH}/0000:02:01.0/0000:04:00.0", 0),
    "kvlane3": (f"{OTHER_SWITCH}/0000:82:00.0/0000:83:00.0", 1),
}
"""The fifth is a software device, without a place."""
GPUS = {
    f"{SWITCH}/0000:02:02.0/0000:05:00.0": 0,
    f"{SWITCH}/0000:02:03.0/0000:06:00.0": 0,
    f"{OTHER_SWITCH}/0000:82:01.0/0000:8a:00.0": 1,
    "pci0000:c0/0000:c0:01.0/0000:c1:00.0": 1,
}


@pytest.fixture(autouse=True)
def server(tmp_path, monkeypatch):
    """The sysfs of a server with two sockets."""
    monkeypatch.setattr(sysfs, "ROOT", tmp_path / "class/infiniband")
    (tmp_path / "bus/pci/devices").mkdir(parents=True)
    for path, node in [*NICS.values(), *GPUS.items()]:
        (folder := tmp_path / "devices" / path).mkdir(parents=True)
        (folder / "numa_node").write_text(f"{node}\n")
        (folder / "vendor").write_text("0x10de\n" if path in GPUS else "0x15b3\n")
        (tmp_path / "bus/pci/devices" / folder.name).symlink_to(folder)
    for name, (path, _) in NICS.items():
        (sysfs.ROOT / name).mkdir(parents=True)
        (function := tmp_path / "devices" / path / "mlx5_core.sf.2").mkdir()
        (sysfs.ROOT / name / "device").symlink_to(
            function if name == "kvlane3" else function.parent
        )
    for processor in range(4):
        (tmp_path / f"devices/system/cpu/cpu{processor}/node{processor // 2}").mkdir(parents=True)


@pytest.mark.parametrize(
    ("gpu", "order"),
    [
        ("0000:05:00.0", [1, 2, 0, 3, 4]),
        ("0000:06:00.0", [2, 1, 0, 3, 4]),
        ("0000:8A:00.0", [3, 0, 1, 2, 4]),
        ("0000:c1:00.0", [3, 0, 1, 2, 4]),
        ("0000:ff:00.0", [0, 1, 2, 3, 4]),
    ],
    ids=["switch", "its neighbour", "other socket", "node only", "unknown"],
)
def test_a_gpu_prefers_its_switch_and_then_its_node(gpu, order):
    assert nearest_first(NAMES, gpu) == [NAMES[each] for each in order]


@pytest.mark.parametrize(("processors", "first"), [({2, 3}, 3), ({0}, 0), ({0, 3}, 0), ({9}, 0)])
def test_a_thread_prefers_the_nodes_of_its_processors(processors, first, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: processors)
    assert nearest_first(NAMES, "cpu")[0] == NAMES[first]


@pytest.mark.parametrize(
    ("named", "taken"), [("", 2), ("kvlane3", 3), ("kvlane3,kvlane0", 0), ("kvlane4,kvlane3", 3)]
)
def test_only_the_named_devices_are_candidates(named, taken):
    with installed(FabricConfig(devices=5)):
        device = open_device({"device": named, "near": "0000:06:00.0"})
        assert device.port_name == f"{NAMES[taken]} port 1"
        device.close()


@pytest.mark.parametrize("near", ["gpu", "05:00.0", "../../x", "0000:05:00.0\n"])
def test_a_place_that_is_no_pci_address_is_refused(near):
    with pytest.raises(ConfigError, match=r"near: .*0000:3b:00.0"):
        open_device({"near": near})

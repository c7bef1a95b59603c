"""The files that programs look for in /sys and /dev. ``c/verbs/files.c`` redirects them here."""

from __future__ import annotations

from pathlib import Path

from emulator.ibverbs.cached_folder import cached_folder
from emulator.pyverbs._device_attributes import GID_TABLE_LENGTH, DeviceAttr
from emulator.pyverbs.config import FabricConfig
from kvlane.jit.origin import digest_of

_OF_A_DEVICE = {
    "node_type": "1: CA",
    "fw_ver": DeviceAttr.fw_version,
    "board_id": "kvlane",
    "device/numa_node": "0",
    "ports/1/state": "4: ACTIVE",
    "ports/1/phys_state": "5: LinkUp",
    "ports/1/link_layer": "Ethernet",
    "ports/1/rate": "100 Gb/sec (4X EDR)",
    "ports/1/pkeys/0": "0xffff",
}


def _texts(config: FabricConfig) -> dict[str, str]:
    own = dict(_OF_A_DEVICE)
    for gid in range(GID_TABLE_LENGTH if config.interface else 2):
        own[f"ports/1/gid_attrs/types/{gid}"] = "RoCE v2"
        own[f"ports/1/gid_attrs/ndevs/{gid}"] = config.interface or "lo"
    texts = {"infiniband_verbs/abi_version": "6"}
    for index in range(config.devices):
        name = f"{config.name}{index}"
        texts[f"infiniband_verbs/uverbs{index}/ibdev"] = name
        texts |= {f"infiniband/{name}/{path}": text for path, text in own.items()}
    return texts


def device_files(config: FabricConfig) -> Path:
    """Return the root of the tree. It holds nothing of one run, so runs share it."""
    texts = _texts(config)

    def fill(root: Path) -> None:
        for name, text in texts.items():
            path = root / "sys/class" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\n")
        (root / "dev/infiniband").mkdir(parents=True)
        for name in ("rdma_cm", *(f"uverbs{index}" for index in range(config.devices))):
            # Programs demand a character device that they may open.
            (root / "dev/infiniband" / name).symlink_to("/dev/null")

    return cached_folder(f"device-files-{digest_of(texts)}", fill)

"""The files that programs look for in /sys and /dev. ``c/verbs/files.c`` redirects them here."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from emulator.devices.attributes import DeviceAttributes
from emulator.ibverbs import rdma_command
from emulator.ibverbs.port import ProgramPort
from emulator.nic.infiniband import SM_LID
from kvlane.errors import StorageError
from kvlane.kernels.jit import folder

_PREFIX = "running-devices-"
_OF_A_DEVICE = {
    "node_type": "1: CA",
    "fw_ver": DeviceAttributes.fw_version,
    "hw_rev": str(DeviceAttributes.hw_ver),
    "hca_type": "kvlane",
    "board_id": "kvlane",
    "device/numa_node": "0",
    "ports/1/link_layer": "Ethernet",
    "ports/1/rate": "100 Gb/sec (4X EDR)",
    "ports/1/cap_mask": "0x04010000",  # connection management, and GIDs that are IP addresses
    "ports/1/lid": "0x0",
    "ports/1/lid_mask_count": "0",
    "ports/1/sm_lid": "0x0",
    "ports/1/sm_sl": "0",
}
_OF_INFINIBAND = {
    "ports/1/link_layer": "InfiniBand",
    "ports/1/cap_mask": "0x00010000",
    "ports/1/sm_lid": hex(SM_LID),
}
_EMPTY_GID = bytes(16).hex(":", 2)
_writing = threading.Lock()


def _texts(port: ProgramPort) -> dict[str, str]:
    name, interface = port.device.name, port.addresses.interface
    guid = port.device.guid.to_bytes(8, "big").hex(":", 2)
    own = _OF_A_DEVICE | {"node_guid": guid, "sys_image_guid": guid, "node_desc": name}
    own[f"device/net/{interface}/dev_port"] = "0"
    own["parent"] = interface
    own |= {f"ports/1/pkeys/{index}": f"{pkey:#06x}" for index, pkey in enumerate(port.pkeys)}
    if port.lid:
        own |= _OF_INFINIBAND | {"ports/1/lid": hex(port.lid)}
    texts = {f"infiniband/{name}/{path}": text for path, text in own.items()}
    return texts | {f"infiniband_verbs/uverbs{port.device.index}/ibdev": name}


def _states(port: ProgramPort) -> dict[str, str | None]:
    """Return the files that a fault can change. Linux refuses to read those that are None."""
    is_up = port.faults.is_port_up
    texts: dict[str, str | None] = {
        "state": "4: ACTIVE" if is_up else "1: DOWN",
        "phys_state": "5: LinkUp" if is_up else "2: Polling",
    }
    for index in range(port.gid_table.length):
        row = port.gid_table.rows.get(index)
        texts[f"gids/{index}"] = row.gid.hex(":", 2) if row else _EMPTY_GID
        texts[f"gid_attrs/types/{index}"] = row and ("RoCE v2" if row.is_roce_v2 else "IB/RoCE v1")
        texts[f"gid_attrs/ndevs/{index}"] = row.interface if row and row.interface else None
    folder = f"sys/class/infiniband/{port.device.name}/ports/1"
    return {f"{folder}/{name}": text for name, text in texts.items()}


def _move_device(root: Path, port: ProgramPort, *, is_present: bool) -> None:
    """Put a device's files where programs look for them, or aside."""
    uverbs = f"uverbs{port.device.index}"
    for name in (
        f"sys/class/infiniband/{port.device.name}",
        f"sys/class/infiniband_verbs/{uverbs}",
        f"dev/infiniband/{uverbs}",
    ):
        shown = root / name
        aside = root / f"removed-{name.replace('/', '-')}"
        source, target = (aside, shown) if is_present else (shown, aside)
        with suppress(FileNotFoundError):  # it is there already
            source.rename(target)


def write_states(root: Path, ports: Sequence[ProgramPort]) -> None:
    """Write the ports' states and GIDs, each file in one step."""
    with _writing:
        present = [port for port in ports if port.faults.is_present]
        for port in ports:
            _move_device(root, port, is_present=port in present)
        texts = {name: text for port in present for name, text in _states(port).items()}
        texts |= dict.fromkeys(rdma_command.answers(ports))
        for name, text in (texts | rdma_command.answers(present)).items():
            path = root / name
            if text is None:
                path.unlink(missing_ok=True)
            else:
                path.parent.mkdir(parents=True, exist_ok=True)
                (root / "next").write_bytes(os.fsencode(f"{text}\n"))
                (root / "next").replace(path)


def _fill(root: Path, ports: Sequence[ProgramPort]) -> None:
    (root / "dev/infiniband").mkdir(parents=True)
    for name in ("rdma_cm", *(f"uverbs{port.device.index}" for port in ports)):
        # Programs demand a character device that they may open.
        (root / "dev/infiniband" / name).symlink_to("/dev/null")
    for texts in {"infiniband_verbs/abi_version": "6"}, *map(_texts, ports):
        for name, text in texts.items():
            path = root / "sys/class" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(os.fsencode(f"{text}\n"))
    (root / "bin").mkdir()
    (root / "bin/rdma").write_text(rdma_command.SCRIPT)
    (root / "bin/rdma").chmod(0o755)
    write_states(root, ports)


def _remove_orphans() -> None:
    """Remove the trees of killed servers. A server locks its tree before it makes ``dev``."""
    for mark in folder.CACHE_DIR.glob(f"{_PREFIX}*/dev"):
        with suppress(OSError), mark.with_name("lock").open("r+") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(mark.parent)


@contextmanager
def device_files(ports: Sequence[ProgramPort]) -> Iterator[Path]:
    """Yield the root of a new tree in the kernel cache. Each run has its own, for its GIDs."""
    with ExitStack() as undo:
        try:
            with suppress(OSError):  # a tree may vanish meanwhile
                _remove_orphans()
            folder.CACHE_DIR.mkdir(parents=True, exist_ok=True)
            root = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=folder.CACHE_DIR))
            undo.callback(shutil.rmtree, root, ignore_errors=True)
            fcntl.flock(undo.enter_context((root / "lock").open("w")), fcntl.LOCK_EX)
            _fill(root, ports)
        except OSError as error:
            raise StorageError(
                f"{folder.CACHE_DIR} cannot be written: {error.strerror}; "
                "set KVLANE_CACHE_DIR to a writable folder"
            ) from error
        yield root

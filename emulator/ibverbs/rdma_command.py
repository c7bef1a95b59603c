"""A stand-in for iproute2's ``rdma``, which would ask Linux. It prints answers from files."""

from __future__ import annotations

import json
from collections.abc import Sequence

from emulator.devices.attributes import DeviceAttributes
from emulator.devices.port import PORT_NUM
from emulator.ibverbs.port import ProgramPort
from emulator.nic.infiniband import SM_LID

SCRIPT = r"""#!/bin/sh
form=text
for word; do
    shift
    case $word in
    -j* | --json | -[dp]*j*) form=json ;;
    -[dp]* | --details | --pretty) ;;
    *) set -- "$@" "$word" ;;
    esac
done
case $1:${2:-show} in
link:show | link:list | dev:show | dev:list) ;;
*)
    echo "rdma: kvlane run has made the devices, and only lists them; use link or dev" >&2
    exit 1
    ;;
esac
device=${3%/1}
answer=${0%/*}/../rdma/$1-$device.$form
case $device in *[!A-Za-z0-9_]*) answer= ;; esac
if [ ! -f "$answer" ]; then
    echo "Wrong device name" >&2
    exit 1
fi
while IFS= read -r line; do printf '%s\n' "$line"; done <"$answer"
"""


def _link(port: ProgramPort) -> tuple[str, dict[str, object]]:
    name = port.device.name
    state, physical = ("ACTIVE", "LINK_UP") if port.faults.is_port_up else ("DOWN", "POLLING")
    facts: dict[str, object] = {"state": state, "physical_state": physical}
    if port.lid:
        prefix = port.shown_gids[0][:8].hex(":", 2)
        facts = {"subnet_prefix": prefix, "lid": port.lid, "sm_lid": SM_LID, "lmc": 0} | facts
    else:
        facts["netdev"] = port.addresses.interface
    words = " ".join(f"{key} {value}" for key, value in facts.items())
    return f"link {name}/{PORT_NUM} {words} ", {"port": PORT_NUM} | facts


def _dev(port: ProgramPort) -> tuple[str, dict[str, object]]:
    guid = port.device.guid.to_bytes(8, "big").hex(":", 2)
    facts: dict[str, object] = {"node_type": "ca", "fw": DeviceAttributes.fw_version}
    facts |= {"node_guid": guid, "sys_image_guid": guid}
    words = " ".join(f"{name} {value}" for name, value in facts.items())
    return f"{port.device.index}: {port.device.name}: {words} ", facts


def answers(ports: Sequence[ProgramPort]) -> dict[str, str]:
    """Return the text of each file that the script may print, for all devices and for each."""
    texts = {}
    for device, shown in {"": ports, **{port.device.name: [port] for port in ports}}.items():
        for subject, describe in ("link", _link), ("dev", _dev):
            lines = [describe(port)[0] for port in shown]
            objects = [
                {"ifindex": port.device.index, "ifname": port.device.name, **describe(port)[1]}
                for port in shown
            ]
            texts[f"rdma/{subject}-{device}.text"] = "\n".join(lines)
            texts[f"rdma/{subject}-{device}.json"] = json.dumps(objects)
    return texts

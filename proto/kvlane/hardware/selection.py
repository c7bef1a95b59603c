"""Selection and checks of the RDMA device and port. Errors list the alternatives."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from kvlane.errors import ConfigError, VerbsError
from kvlane.hardware import sysfs
from kvlane.hardware.abi import LinkLayer, PortState
from kvlane.hardware.binding import Binding
from kvlane.hardware.failures import OPENING, WORKING, failing
from kvlane.hardware.gids import Gid, address_text, choose_gid, find_gid
from kvlane.hardware.options import AUTO_GID_INDEX, AUTO_MTU, HardwareOptions
from kvlane.verbs.enums import Mtu

_USABLE = (PortState.ACTIVE, PortState.ACTIVE_DEFER)


@dataclass(frozen=True, slots=True)
class ChosenPort:
    """An open device with its selected port, GID and MTU."""

    context: Any
    name: str
    number: int
    gid: Gid
    mtu_bytes: int
    max_message_bytes: int
    options: HardwareOptions


def choose_port(binding: Binding, options: HardwareOptions) -> ChosenPort:
    """Open the device that the options mean; ``ConfigError`` or ``VerbsError`` when none fits."""
    context = _open_chosen(binding, options)
    try:
        attributes = _usable_port(binding, context, options.port)
        with failing(binding, f"reading the GID table of {context.name}", WORKING):
            gid = choose_gid(binding, context, options.port, options.gid_index)
        return ChosenPort(
            context=context,
            name=context.name,
            number=options.port,
            gid=gid,
            mtu_bytes=_mtu_bytes(context.name, int(attributes.active_mtu), options.mtu_bytes),
            max_message_bytes=int(attributes.max_msg_sz),
            options=options,
        )
    except BaseException:
        context.close()
        raise


def port_now(binding: Binding, port: ChosenPort) -> ChosenPort:
    """Read a port's GID and MTU again, for a new queue pair; ``VerbsError`` if it is unusable."""
    active = Mtu(int(_usable_port(binding, port.context, port.number).active_mtu))
    mtu_bytes = min(port.options.mtu_bytes or active.nbytes, active.nbytes)
    gid: Gid | None
    try:
        gid = row_now(binding, port)
    except VerbsError:
        gid = _successor(binding, port)
        if gid is None:
            raise
    return replace(port, gid=gid, mtu_bytes=mtu_bytes)


def row_now(binding: Binding, port: ChosenPort) -> Gid:
    """Return the row that has the port's address; ``VerbsError`` if none has."""
    with failing(binding, f"reading the GID table of {port.name}", WORKING):
        gid = find_gid(binding, port.context, port.number, port.gid)
    if gid is None:
        raise VerbsError(
            f"{port.name} port {port.number} has lost its address "
            f"{address_text(port.gid.address)}; give it back to the network interface, or start "
            f"again to use another"
        )
    return gid


def _successor(binding: Binding, port: ChosenPort) -> Gid | None:
    """An automatic address of the lost one's kind: peers of IPv4 reach no link-local one."""
    if port.options.gid_index == AUTO_GID_INDEX:
        with suppress(ConfigError, binding.error):
            gid = choose_gid(binding, port.context, port.number, AUTO_GID_INDEX)
            return gid if gid.rank[0] == port.gid.rank[0] else None
    return None


def device_names(binding: Binding) -> list[str]:
    """List the RDMA devices; return none if Linux's RDMA modules are not loaded."""
    try:
        return [device.name.decode() for device in binding.device.get_device_list()]
    except binding.error:
        return []


def _open_chosen(binding: Binding, options: HardwareOptions) -> Any:
    names = device_names(binding)
    if not names and (known := sysfs.device_names()):
        raise ConfigError(
            f"Linux has {', '.join(known)}, but libibverbs lists no RDMA device; install its "
            f"provider (`apt install ibverbs-providers`, or the vendor's rdma-core), and in a "
            f"container pass /dev/infiniband"
        )
    if not names:
        raise ConfigError(
            "libibverbs finds no RDMA device; check `rdma link` and that the driver is loaded "
            "(mlx5_ib for ConnectX and BlueField; soft-RoCE is made by `rdma link add rxe0 type "
            "rxe netdev IFACE`), in a container pass /dev/infiniband, or set verbs: emulator"
        )
    if options.device:
        if options.device not in names:
            raise ConfigError(
                f"device: there is no {options.device!r}; this host has {', '.join(names)}"
            )
        return _open(binding, options.device)
    if len(names) == 1:
        return _open(binding, names[0])
    return _first_active(binding, names, options.port)


def _open(binding: Binding, name: str) -> Any:
    with failing(binding, f"opening {name}", OPENING):
        return binding.device.Context(name=name)


def _first_active(binding: Binding, names: list[str], port: int) -> Any:
    """The first device whose port could be used; the others are closed again."""
    reasons: list[str] = []
    for name in names:
        try:
            context = _open(binding, name)
        except VerbsError as error:
            reasons.append(str(error))
            continue
        try:
            _usable_port(binding, context, port)
        except (ConfigError, VerbsError) as error:
            context.close()
            reasons.append(str(error))
        else:
            return context
    raise VerbsError(f"none of {', '.join(names)} can be used: {'; '.join(reasons)}")


def _usable_port(binding: Binding, context: Any, port: int) -> Any:
    """The attributes of a port that exists, is Ethernet and is up."""
    with failing(binding, f"querying {context.name}", WORKING):
        count = int(context.query_device().phys_port_cnt)
        if port > count:
            raise ConfigError(f"port: {context.name} has ports 1 to {count}, not {port}")
        attributes = context.query_port(port)
    if attributes.link_layer == LinkLayer.INFINIBAND:
        raise ConfigError(
            f"{context.name} port {port} is InfiniBand, and kvlane speaks RoCE v2; choose another "
            f"device, or make the port Ethernet (mlxconfig set LINK_TYPE_P{port}=2, then a reset)"
        )
    if attributes.state not in _USABLE:
        raise VerbsError(
            f"{context.name} port {port} is {_state_name(attributes.state)}, not ACTIVE; bring its "
            f"network interface up (`ip link set IFACE up`) and check the cable and the peer"
        )
    return attributes


def _state_name(state: int) -> str:
    return PortState(state).name if state in list(PortState) else f"in state {state}"


def _mtu_bytes(name: str, active: int, wanted: int) -> int:
    largest = Mtu(active).nbytes
    if wanted > largest:
        raise ConfigError(
            f"mtu_bytes: {name} has an active RoCE MTU of {largest} bytes, less than {wanted}; "
            f"raise the MTU of its network interface, or set mtu_bytes to 0"
        )
    return largest if wanted == AUTO_MTU else wanted

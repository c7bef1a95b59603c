"""Selection and checks of the RDMA device and port. Errors list the alternatives."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import IPv6Address
from typing import Any

from kvlane.errors import ConfigError, VerbsError
from kvlane.hardware import sysfs
from kvlane.hardware.abi import LinkLayer, PortState
from kvlane.hardware.binding import Binding
from kvlane.hardware.failures import OPENING, WORKING, failing
from kvlane.hardware.gids import Gid, address_text, choose_gid, find_gid
from kvlane.hardware.nearest import nearest_first
from kvlane.hardware.options import AUTO_GID_INDEX, AUTO_MTU, HardwareOptions
from kvlane.verbs.enums import Mtu

_USABLE = (PortState.ACTIVE, PortState.ACTIVE_DEFER)
_NO_GID = Gid(AUTO_GID_INDEX, IPv6Address(0), is_roce_v2=False)
"""Stands for the address of a port that was down when it was opened."""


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

    def __str__(self) -> str:
        facts = "down" if self.gid is _NO_GID else f"GID {self.gid}, MTU {self.mtu_bytes}"
        return f"{self.name} port {self.number}, {facts}"


def choose_port(
    binding: Binding, options: HardwareOptions, *, may_be_down: bool = False
) -> ChosenPort:
    """Open the first usable port that the options mean; ``ConfigError`` or ``VerbsError`` when none
    fits. With ``may_be_down`` the port need not be up, nor have an address."""
    candidates = _candidates(binding, options)
    if len(candidates) == 1:
        return _opened(binding, candidates[0], may_be_down)
    reasons: list[str] = []
    for candidate in candidates:
        try:
            return _opened(binding, candidate, may_be_down)
        except (ConfigError, VerbsError) as error:
            reasons.append(str(error))
    names = ", ".join(candidate.device for candidate in candidates)
    raise VerbsError(f"none of {names} can be used: {'; '.join(reasons)}")


def _opened(binding: Binding, options: HardwareOptions, may_be_down: bool) -> ChosenPort:
    with failing(binding, f"opening {options.device}", OPENING):
        context = binding.device.Context(name=options.device)
    try:
        attributes = _ethernet_port(binding, context, options.port)
        gid, mtu_bytes = _NO_GID, options.mtu_bytes or Mtu.MTU_4096.nbytes
        if attributes.state in _USABLE or not may_be_down:
            _require_up(context.name, options.port, attributes.state)
            with failing(binding, f"reading the GID table of {context.name}", WORKING):
                gid = choose_gid(binding, context, options.port, options.gid_index)
            mtu_bytes = _mtu_bytes(context.name, int(attributes.active_mtu), options.mtu_bytes)
        return ChosenPort(
            context=context,
            name=context.name,
            number=options.port,
            gid=gid,
            mtu_bytes=mtu_bytes,
            max_message_bytes=int(attributes.max_msg_sz),
            options=options,
        )
    except BaseException:
        context.close()
        raise


def port_now(binding: Binding, port: ChosenPort) -> ChosenPort:
    """Read a port's GID and MTU again, for a new queue pair; ``VerbsError`` if it is unusable."""
    attributes = _ethernet_port(binding, port.context, port.number)
    _require_up(port.name, port.number, attributes.state)
    active = Mtu(int(attributes.active_mtu))
    mtu_bytes = min(port.options.mtu_bytes or active.nbytes, active.nbytes)
    gid: Gid | None
    try:
        if port.gid is _NO_GID:
            gid = gid_at(binding, port, port.options.gid_index)
        else:
            gid = row_now(binding, port)
    except VerbsError:
        gid = _successor(binding, port)
        if gid is None:
            raise
    return replace(port, gid=gid, mtu_bytes=mtu_bytes)


def gid_at(binding: Binding, port: ChosenPort, index: int) -> Gid:
    """Return an open port's row of that index, or its best row, or raise ``VerbsError``."""
    try:
        with failing(binding, f"reading the GID table of {port.name}", WORKING):
            return choose_gid(binding, port.context, port.number, index)
    except ConfigError as error:
        raise VerbsError(str(error)) from error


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


def _candidates(binding: Binding, options: HardwareOptions) -> list[HardwareOptions]:
    """Return the options of each port that may be taken, the preferred one first."""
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
            "rxe netdev IFACE`), in a container pass /dev/infiniband, or use another transport"
        )
    candidates = options.each_port() or [replace(options, device=name) for name in names]
    for candidate in candidates:
        if candidate.device not in names:
            raise ConfigError(
                f"device: there is no {candidate.device!r}; this host has {', '.join(names)}"
            )
    if options.near:
        order = nearest_first([*dict.fromkeys(each.device for each in candidates)], options.near)
        candidates.sort(key=lambda each: order.index(each.device))
    return candidates


def _ethernet_port(binding: Binding, context: Any, port: int) -> Any:
    """The attributes of a port that exists and is Ethernet."""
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
    return attributes


def _require_up(name: str, port: int, state: int) -> None:
    if state not in _USABLE:
        raise VerbsError(
            f"{name} port {port} is {_state_name(state)}, not ACTIVE; bring its network interface "
            f"up (`ip link set IFACE up`) and check the cable and the peer"
        )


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

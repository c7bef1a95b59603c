"""Reads a plan of faults, whose items are ``[DEVICE/]NAME[=VALUE][@MOMENT]``.

A moment is a time, such as ``1.5s``, or a call, such as ``reg_mr:3``. Of ``post_send:1-500`` the
seed chooses one call. Items for packets go on to ``FaultPlan``.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import Enum, IntEnum
from typing import NamedTuple

from emulator.link.faults import FaultPlan
from kvlane.errors import ConfigError
from kvlane.limits import MAX_DEVICE_FAULTS, MAX_FAULT_CALL, MAX_FAULT_TIME_S, MAX_STALL_MS
from kvlane.transport.verbs.enums import WcStatus

_ITEM = re.compile(r"(?:([^/=@]*)/)?([^=@]*)(?:=([^@]*))?(?:@(.*))?", re.DOTALL)
_TIME = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) *(m?s)")
_CALL = re.compile(r"(?:ibv_)?(\w+):([0-9]{1,18})(?:-([0-9]{1,18}))?")
_OF_PACKETS = ("drop", "dup", "reorder", "corrupt", "ecn", "delay_ms")
_STATUSES = {status.name: int(status) for status in WcStatus if status != WcStatus.SUCCESS}
_ERRNOS = {name: int(getattr(errno, name)) for name in dir(errno) if name.startswith("E")}


class Verb(IntEnum):
    """The calls that a plan can count. The posting verbs count work requests."""

    OPEN_DEVICE = 0
    ALLOC_PD = 1
    REG_MR = 2
    DEREG_MR = 3
    CREATE_CQ = 4
    CREATE_SRQ = 5
    CREATE_AH = 6
    CREATE_QP = 7
    MODIFY_QP = 8
    DESTROY_QP = 9
    POST_SEND = 10
    POST_RECV = 11
    POLL_CQ = 12


VERBS = {verb.name.lower(): verb for verb in Verb}


class Effect(Enum):
    """The faults of a device, by their names in a plan."""

    PORT_DOWN = "port_down"
    PORT_UP = "port_up"
    GID_CHANGE = "gid_change"
    DEVICE_FATAL = "device_fatal"
    DEVICE_REMOVE = "device_remove"
    DEVICE_ADD = "device_add"
    QP_FATAL = "qp_fatal"
    WC_ERROR = "wc_error"
    BAD_BLOCK = "bad_block"
    FAIL = "fail"
    STALL = "stall_ms"


_EFFECTS = {effect.value: effect for effect in Effect}


@dataclass(frozen=True, slots=True)
class DeviceFault:
    """One fault, which happens at a call of ``verb`` or else after ``after_s``."""

    text: str
    """The item as it was written."""
    effect: Effect
    value: int = 0
    """The status, the errno or the milliseconds."""
    after_s: float = 0.0
    verb: Verb | None = None
    first_call: int = 1
    last_call: int = 1


class Plan(NamedTuple):
    """The faults of one device."""

    packets: FaultPlan
    faults: tuple[DeviceFault, ...]


def parse_plan(text: str, device: str, devices: Collection[str]) -> Plan:
    """Return the items for all ``devices``, and those for ``device`` alone."""
    of_packets: list[str] = []
    faults: list[DeviceFault] = []
    for item in filter(None, (part.strip() for part in text.split(","))):
        parts = _ITEM.fullmatch(item)
        assert parts is not None
        target, name, value, moment = (part and part.strip() for part in parts.groups())
        if target is not None and target not in devices:
            known = ", ".join(devices)
            raise ConfigError(f"faults: {item!r} names an unknown or another device; use {known}")
        if target not in (None, device):
            continue
        if name in _EFFECTS:
            fault = DeviceFault(item, _EFFECTS[name], _value_of(_EFFECTS[name], value, item))
            faults.append(_at_moment(fault, moment))
        elif name not in _OF_PACKETS:
            known = ", ".join((*_OF_PACKETS, *_EFFECTS))
            raise ConfigError(f"faults: {name!r} is unknown; one of {known}")
        elif moment is not None:
            raise ConfigError(f"faults: {name} lasts as long as the plan; remove the @ of {item!r}")
        else:
            of_packets.append(item[parts.start(2) :])
    if len(faults) > MAX_DEVICE_FAULTS:
        raise ConfigError(f"faults: there are {len(faults)}; write at most {MAX_DEVICE_FAULTS}")
    return Plan(FaultPlan.parse(",".join(of_packets)), tuple(faults))


def _value_of(effect: Effect, value: str | None, item: str) -> int:
    if effect is Effect.WC_ERROR:
        return _named(value, _STATUSES, f"{item!r} has no status; one of {', '.join(_STATUSES)}")
    if effect is Effect.FAIL:
        return _named(value, _ERRNOS, f"{item!r} has no errno; write one such as fail=ENOMEM")
    if effect is Effect.STALL:
        if not re.fullmatch("[0-9]{1,9}", value or "") or int(value or 0) > MAX_STALL_MS:
            raise ConfigError(f"faults: {item!r} has no valid delay; write 0 to {MAX_STALL_MS}")
        return int(value or 0)
    if value is not None:
        raise ConfigError(f"faults: {effect.value} takes no value; write it as {effect.value}@2s")
    return 0


def _named(value: str | None, numbers: Mapping[str, int], complaint: str) -> int:
    name = (value or "").upper().removeprefix("IBV_WC_")
    if name not in numbers:
        raise ConfigError(f"faults: {complaint}")
    return numbers[name]


def _at_moment(fault: DeviceFault, moment: str | None) -> DeviceFault:
    if moment is None:
        fault = replace(fault, verb=Verb.POST_SEND if fault.effect is Effect.WC_ERROR else None)
    elif time := _TIME.fullmatch(moment):
        fault = replace(fault, after_s=float(time[1]) / (1000 if time[2] == "ms" else 1))
    elif (call := _CALL.fullmatch(moment)) and call[1] in VERBS:
        last_call = int(call[3] or call[2])
        fault = replace(fault, verb=VERBS[call[1]], first_call=int(call[2]), last_call=last_call)
    else:
        raise ConfigError(
            f"faults: {fault.text!r} has no valid moment; write @1.5s, @200ms, @VERB:N or "
            f"@VERB:N-M, with one of {', '.join(VERBS)}"
        )
    if complaint := _complaint_about(fault):
        raise ConfigError(f"faults: {fault.text!r} {complaint}")
    return fault


def _complaint_about(fault: DeviceFault) -> str:
    if fault.after_s > MAX_FAULT_TIME_S:
        return f"is too late; write at most {MAX_FAULT_TIME_S}s"
    if not 1 <= fault.first_call <= fault.last_call <= MAX_FAULT_CALL:
        return f"names no call; count from 1 to {MAX_FAULT_CALL}, the lower number first"
    if fault.effect is Effect.WC_ERROR and fault.verb is not Verb.POST_SEND:
        return "names no send; write a moment such as @post_send:3"
    if fault.effect in (Effect.FAIL, Effect.STALL) and fault.verb is None:
        return "names no call; write a moment such as @reg_mr:3"
    return ""

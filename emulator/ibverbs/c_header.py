"""Generates ``layout.h``, so that C and Python cannot disagree on a struct or a limit."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from emulator.devices import granting
from emulator.devices.attributes import CLOCK_KHZ, OPCODES, DeviceAttributes
from emulator.devices.config import MAX_DEVICES
from emulator.devices.early_destroy import LARGE_BYTES, LONG_SENT_NS, LargeSend
from emulator.devices.send_slots import ALL_OPERATIONS
from emulator.engines import state as engines
from emulator.ibverbs import layout, qp_words, removal
from emulator.ibverbs.state import LoginKind
from emulator.injection.injector import NO_QP
from emulator.injection.plan import Verb
from emulator.nic import infiniband
from emulator.roce import state
from emulator.sanitizer import state as sanitizer
from kvlane.transport.verbs.enums import QpType, WrOpcode

_STRUCTS = {
    state.WQE: "wqe",
    state.RQE: "rqe",
    state.CQE: "cqe",
    layout.SUBMISSION: "submission",
    layout.DEVICE_PAGE: "device_page",
    layout.CONTEXT_PAGE: "context_page",
    layout.CQ_PAGE: "cq_page",
    layout.BOUNCE: "bounce",
    engines.MKEY_SETTINGS: "mkey_settings",
}
_SCALARS = {"int64": "int64_t", "uint8": "uint8_t"}
_NOT_IN_C = {WrOpcode.FLUSH, WrOpcode.ATOMIC_WRITE}
"""The headers of older distributions lack these operations."""


def _struct(record: Any) -> Iterator[str]:
    yield f"struct kv_{_STRUCTS[record]} {{"
    for name in record.names:
        base, shape = record[name].base, record[name].shape
        kind = f"struct kv_{_STRUCTS[base]}" if base.names else _SCALARS[base.name]
        yield f"    {kind} {name}{''.join(f'[{length}]' for length in shape)};"
    yield "};"
    yield f'_Static_assert(sizeof(struct kv_{_STRUCTS[record]}) == {record.itemsize}, "padded");'


def _each(names: Sequence[str]) -> str:
    return " ".join(f"DO({name})" for name in names)


def _mlx5_macros() -> dict[str, object]:
    shared = ("MAX_ENTRIES", "MAX_DEKS", "MEMORY", "WIRE")
    enums = {"SETTER": engines.Setter, "SIGNATURE": engines.Signature, "LOGIN": LoginKind}
    return {
        **{name: getattr(engines, name) for name in shared},
        **{f"{prefix}_{each.name}": each.value for prefix in enums for each in enums[prefix]},
        "AUTOMATIC_COPY": f"({engines.AUTOMATIC_COPY})",
        "BLOCK_SIZES": ", ".join(map(str, engines.BLOCK_SIZES)),
        "DIF_FLAGS": sum(engines.DifFlags),
        "CONFIGURE_MKEY": int(WrOpcode.CONFIGURE_MKEY),
    }


def _macros() -> dict[str, object]:
    shared: tuple[str, ...] = (
        "SUBMISSIONS",
        "NAME_BYTES",
        "MAX_WORDS",
        "RECV_QUEUES",
        "SHARED_QUEUES",
    )
    shared += ("WORK_QUEUES", "SLEEPERS")
    sums = ("EXEMPT_BYTES", "SUM_MASK", "SUM_SHIFT", "FIRST_POSTS", "PLACES")
    limits = ("MAX_SGE", "MAX_INLINE_BYTES", "MAX_MESSAGE_BYTES", "CQ_INDEX_MASK")
    route = [f"grh.{name}" for name in qp_words.ROUTE_FIELDS]
    return {
        **{name: getattr(layout, name) for name in shared},
        **{name: getattr(state, name) for name in limits},
        **{name: getattr(sanitizer, name) for name in sums},
        **{order.name: int(order) for order in sanitizer.Order},
        **{
            f"{QpType(kind).name}_OPCODES": sum(1 << opcode for opcode in opcodes - _NOT_IN_C)
            for kind, opcodes in OPCODES.items()
        },
        "SM_LID": infiniband.SM_LID,
        "LID_OFFSET": infiniband.LID_OFFSET,
        "PKEYS": ", ".join(map(hex, infiniband.PKEYS)),
        "MAX_DEVICES": MAX_DEVICES,
        "MAX_QPS": layout.LIMITS.max_qps,
        "MAX_CQS": layout.LIMITS.max_cqs,
        "MAX_SRQS": layout.LIMITS.max_srqs,
        "MAX_MRS": layout.LIMITS.max_mrs,
        **_mlx5_macros(),
        "CLOCK_KHZ": CLOCK_KHZ,
        "FIRMWARE": f'"{DeviceAttributes.fw_version}"',
        **{verb.name: int(verb) for verb in (Verb.POST_SEND, Verb.POST_RECV, Verb.POLL_CQ)},
        "ALL_OPERATIONS": f"({ALL_OPERATIONS})",
        "CONTEXT_FAILED": removal.CONTEXT_FAILED,
        "CONTEXT_REMOVED": removal.CONTEXT_REMOVED,
        "LARGE_BYTES": LARGE_BYTES,
        "LONG_SENT_NS": LONG_SENT_NS,
        "LARGE_SEND_WORDS": len(LargeSend._fields),
        "NO_QP": f"({NO_QP})",
        "EACH_DEVICE_FIELD(DO)": _each(list(granting.device_attributes(layout.LIMITS))),
        "PATH_WORDS": qp_words.PATH_WORDS,
        "QP_WORDS": len(qp_words.QP_FIELDS) + qp_words.PATH_WORDS,
        "EACH_QP_FIELD(DO)": _each(qp_words.QP_FIELDS),
        "EACH_PATH_FIELD(DO)": _each([*route, *qp_words.LINK_FIELDS]),
    }


def header_text() -> str:
    """Return the text of ``layout.h``."""
    lines = ["#pragma once", "#include <stdint.h>"]
    lines += [f"#define KV_{name} {value}" for name, value in _macros().items()]
    lines += [line for record in _STRUCTS for line in _struct(record)]
    return "\n".join([*lines, ""])

"""Our rings, locks and wake-ups as litmus tests of two threads and two words.

A thread names two accesses in the source, each as ``file:function: text of the line``. The source
decides whether an access is plain, an acquire or a release, and whether a fence lies between the
two. ``USER`` is a plain access by the caller or by another program. Where the accesses lie in two
functions, their order is this table's claim.
"""

from __future__ import annotations

from typing import NamedTuple

USER = ""
PUBLISHES = "Wx Wy", "Ry Rx", "1:X0=1 /\\ 1:X1=0"
"""The reader must not see the flag and then old data."""
RECYCLES = "Rx Wy", "Ry Wx", "0:X0=1 /\\ 1:X0=1"
"""A reader that frees memory must not see the next writer's data."""
MEETS = "Wx Ry", "Wy Rx", "0:X1=0 /\\ 1:X1=0"
"""Two threads that announce and then look must not both miss the other."""


class Protocol(NamedTuple):
    shape: tuple[str, str, str]
    first: tuple[str, str]
    second: tuple[str, str]


_LOCK = "dpu_agent/base/_ticket_kernels.py"
_RING, _SLEEP, _ACCESS, _HELP = (
    f"proto/kvlane/transport/shm/_{name}_kernels.py"
    for name in ("ring", "sleep", "access", "channel")
)
_WORDS, _BRIDGE = (
    "proto/kvlane/kernels/native/_sleep_kernels.py",
    "emulator/ibverbs/_bridge_kernels.py",
)
_POST, _POLL, _REST = (
    f"emulator/ibverbs/c/verbs/{name}.c" for name in ("posting", "polling", "resting")
)
_LEAVE, _ENTER = f"{_LOCK}:leave: _PASSING_AT", f"{_LOCK}:enter: _PASSING_AT"
_PUT, _GET = f"{_RING}:publish: CHANNEL_TAIL", f"{_RING}:available: CHANNEL_TAIL"
_SET_KEY = f"{_WORDS}:store_word: (address, value)"
_GET_KEY = f"{_ACCESS}:_place: key = "
_SUBMIT, _SUBMITTED = f"{_POST}:submit: page->tail", f"{_BRIDGE}:_has_submissions: _TAIL"
_OFFER = f"{_HELP}:publish: _TICKET"
_COUNT = "dpu_agent/data/tiering/_tier_kernels.py:_has_blocks: return"
_POLLED = f"{_POLL}:take_locked: page->tail"


PROTOCOLS = {
    "lock-writes": Protocol(PUBLISHES, (USER, _LEAVE), (_ENTER, USER)),
    "lock-reads": Protocol(RECYCLES, (USER, _LEAVE), (_ENTER, USER)),
    "pcie-ring": Protocol(PUBLISHES, (USER, _PUT), (_GET, USER)),
    "pcie-ring-room": Protocol(
        RECYCLES, (USER, f"{_RING}:skip: CHANNEL_HEAD"), (f"{_RING}:has_space: CHANNEL_HEAD", USER)
    ),
    "pcie-sleep": Protocol(
        MEETS,
        (_PUT, f"{_SLEEP}:notify: BOARD_SLEEPING"),
        (f"{_SLEEP}:begin_sleep: BOARD_SLEEPING", _GET),
    ),
    "pcie-new-key": Protocol(PUBLISHES, (USER, _SET_KEY), (_GET_KEY, USER)),
    "pcie-revoked-key": Protocol(
        MEETS,
        (f"{_ACCESS}:move: CHANNEL_ACTIVE", _GET_KEY),
        (_SET_KEY, f"{_WORDS}:load_word: return"),
    ),
    "helper-job": Protocol(PUBLISHES, (USER, _OFFER), (f"{_HELP}:claim: _TICKET", USER)),
    "helper-done": Protocol(
        PUBLISHES, (USER, f"{_HELP}:copy_claimed: _DONE"), (f"{_HELP}:is_done: _DONE", USER)
    ),
    "verbs-submission": Protocol(PUBLISHES, (USER, _SUBMIT), (_SUBMITTED, USER)),
    "verbs-submission-room": Protocol(
        RECYCLES,
        (USER, f"{_BRIDGE}:take_requests: page + _HEAD"),
        (f"{_POST}:await_entry: page->head", USER),
    ),
    "verbs-doorbell": Protocol(
        MEETS,
        (_SUBMIT, f"{_POST}:ring_doorbell: device->naps"),
        (f"{_BRIDGE}:_nap: _NAPS", _SUBMITTED),
    ),
    "verbs-completion": Protocol(
        PUBLISHES,
        (USER, f"{_BRIDGE}:_publish_cq: _CQ_TAIL"),
        (_POLLED, f"{_POLL}:take_locked: cq->current ="),
    ),
    "verbs-completion-room": Protocol(
        RECYCLES,
        (f"{_POLL}:take_locked: cq->current =", f"{_POLL}:take_locked: page->head + 1"),
        (f"{_BRIDGE}:take_requests: _CQ_HEAD", USER),
    ),
    "helper-sleep": Protocol(
        MEETS,
        (_OFFER, f"{_HELP}:wake: _ASLEEP"),
        (f"{_HELP}:_sleep: _ASLEEP", f"{_HELP}:has_pieces: _TICKET"),
    ),
    "verbs-arming": Protocol(
        MEETS,
        (f"{_BRIDGE}:_publish_cq: _CQ_TAIL", f"{_BRIDGE}:_notify: page + _ARMS"),
        ("emulator/ibverbs/c/verbs/completion_queues.c:req_notify_cq: *arms + 1", _POLLED),
    ),
    "verbs-pollers": Protocol(
        MEETS,
        (f"{_BRIDGE}:publish_results: _NEWS", f"{_BRIDGE}:publish_results: _POLLERS"),
        (f"{_REST}:kv_rest: device->pollers", f"{_REST}:kv_rest: FUTEX_WAIT"),
    ),
    # A program that polls a flag reads it with an acquire, as our own library reads a tail.
    "write-as-flag": Protocol(
        PUBLISHES,
        (USER, "emulator/roce/_message_kernels.py:_take_write: copy_in("),
        (_POLLED, USER),
    ),
    "atomic-as-flag": Protocol(
        PUBLISHES,
        (USER, "emulator/roce/_resource_kernels.py:execute_atomic: store_host_word("),
        (_POLLED, USER),
    ),
    "atomic-write-as-flag": Protocol(
        PUBLISHES,
        (USER, "emulator/roce/_resource_kernels.py:take_atomic_write: store_host_word("),
        (_POLLED, USER),
    ),
    "verbs-flag": Protocol(
        PUBLISHES,
        (USER, "emulator/ibverbs/_payload_kernels.py:_move: _copy_directly("),
        (_POLLED, USER),
    ),
    "pcie-flag": Protocol(
        PUBLISHES,
        (USER, "proto/kvlane/transport/shm/_bounce_kernels.py:_store: store_own("),
        (_POLLED, USER),
    ),
    # A demotion counts its copy below, and takes the upper tier's lock before it counts there.
    "demoted-block": Protocol(PUBLISHES, (USER, f"{_LOCK}:enter: ticket = "), (_COUNT, _COUNT)),
}

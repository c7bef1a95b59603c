"""The lookup thread's loop: it seals and opens messages as ``key_ring`` does."""

from __future__ import annotations

import numpy as np
from numba import types

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cluster.directory.lookups._lookup_kernels import (
    NO_MEMBER,
    next_question,
    take_message,
)
from dpu_agent.cluster.directory.lookups.records import (
    ADDRESS_WORDS,
    HEAD_WORDS,
    KEY_WORDS,
    LOOKUP_MARK,
    MESSAGE_WORDS,
    Service,
    View,
    service_at,
    view_at,
)
from dpu_agent.cluster.protocol.limits import MAX_RECEIVED_BYTES
from dpu_agent.cluster.protocol.membership.key_ring import SEAL_BYTES, SECRET_BYTES
from dpu_agent.offload import _gcm_kernels as gcm
from dpu_agent.offload.thread_state import Thread, thread_at
from kvlane.kernels.jit import as_int, check, external, kernel
from kvlane.kernels.native._clock_kernels import SCRATCH_WORDS, monotonic_ns
from kvlane.kernels.native._eventfd_kernels import silence
from kvlane.kernels.native._sleep_kernels import poll_descriptors, watch
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import (
    accessor,
    bytes_at,
    copy,
    stack_words,
    words_at,
)
from kvlane.kernels.native.records import NULL, Address, Function, dtype_of


class Port:
    """The lookup thread's socket, ciphers and buffers."""

    is_stopping: int  # first, so that the record's address is that of this word
    service: Address[Service]
    socket: int
    wake_fd: int
    sealer: Address[Thread]  # these two have the cipher's contexts
    opener: Address[Thread]
    plain: Address[int]  # MAX_RECEIVED_BYTES
    sealed: Address[bytes]
    nonce_low: int
    nonce_high: int


PORT = dtype_of(Port)
_port_at = accessor(Port)
_ARGUMENTS = types.int32, types.int64, types.int64, types.int32, types.int64
_sendto = external("sendto", types.int64(*_ARGUMENTS, types.int32))
_recvfrom = external("recvfrom", types.int64(*_ARGUMENTS, types.int64))
_NONCE_AT, _TEXT_AT = 5, 17
_ADDRESS_BYTES = 8 * ADDRESS_WORDS
_BURST = 32
"""Datagrams between two looks at the queries."""
_CHECK_OPEN_NS, _REST_NS = 5_000_000, 3_600_000_000_000


@kernel
def _begin(
    view: View, cipher: Thread, init: Address[Function], epoch: int, sealed: Address[bytes]
) -> bool:
    """Begin a message with the key of an epoch, and authenticate its head."""
    wanted = view.keys_serial << 32 | epoch
    keys = words_at(view.keys, KEY_WORDS * view.key_count)
    for row in range(0, len(keys) if cipher.keyed_step != wanted else 0, KEY_WORDS):
        if keys[row] == epoch:
            is_set = gcm.set_key(cipher, init, view.keys + 8 * (row + 1), SECRET_BYTES)
            cipher.keyed_step = Address(wanted) if is_set else NULL  # only ever compared
    if cipher.keyed_step != wanted:
        return False
    return gcm.begin(cipher, sealed + _NONCE_AT) and gcm.feed(cipher, NULL, sealed, _NONCE_AT)


@kernel
def _send(port: Port, words: int, address: Address[bytes]) -> None:
    """The asker's patience covers a datagram that is not sent."""
    service, sealer = service_at(port.service, 0), thread_at(port.sealer, 0)
    head = stack_words(3)
    view, text, nbytes = view_at(service.view_address, 0), port.sealed + _TEXT_AT, 8 * words
    check(HEAD_WORDS < words <= MESSAGE_WORDS)
    port.nonce_low += 1
    head[0], head[1], head[2] = LOOKUP_MARK | view.epoch << 8, port.nonce_low, port.nonce_high
    copy(port.sealed, head.ctypes.data, _NONCE_AT)
    copy(port.sealed + _NONCE_AT, head.ctypes.data + 8, _TEXT_AT - _NONCE_AT)
    is_begun = _begin(view, sealer, sealer.encrypt_init, view.epoch, port.sealed)
    is_fed = is_begun and gcm.feed(sealer, text, port.plain, nbytes)
    if is_fed and gcm.write_tag(sealer, text + nbytes):
        fd, nbytes = np.int32(port.socket), nbytes + SEAL_BYTES
        _sendto(fd, port.sealed, nbytes, np.int32(0), address, np.int32(_ADDRESS_BYTES))
        service.sent_bytes_total += nbytes


@kernel
def _open(port: Port, sealed_bytes: int) -> int:
    """Return the words of the message in a datagram, or 0 if no member has sent it."""
    view, opener = view_at(service_at(port.service, 0).view_address, 0), thread_at(port.opener, 0)
    nbytes, text = sealed_bytes - SEAL_BYTES, port.sealed + _TEXT_AT
    epoch = stack_words(1)
    if nbytes <= 0 or nbytes % 8 != 0 or bytes_at(port.sealed, 1)[0] != LOOKUP_MARK:
        return 0
    epoch[0] = 0
    copy(epoch.ctypes.data, port.sealed + 1, _NONCE_AT - 1)
    is_begun = _begin(view, opener, opener.decrypt_init, epoch[0], port.sealed)
    is_read = is_begun and gcm.feed(opener, port.plain, text, nbytes)
    return nbytes // 8 if is_read and gcm.check_tag(opener, text + nbytes) else 0


@kernel
def _receive(port: Port) -> bool:
    """Take in one datagram; return False if there is none."""
    service = service_at(port.service, 0)
    sender = stack_words(ADDRESS_WORDS)
    length = stack_words(1)
    length[0], address = _ADDRESS_BYTES, as_int(sender.ctypes.data)
    fd, flags = np.int32(port.socket), np.int32(0)
    nbytes = _recvfrom(fd, port.sealed, MAX_RECEIVED_BYTES, flags, address, length.ctypes.data)
    if nbytes < 0:
        return False
    enter(service.gate)
    words = _open(port, nbytes)
    service.refused_messages_total += words == 0
    if take_message(port.service, port.plain, words):
        _send(port, words, Address(address))
    leave(service.gate)
    return True


@kernel
def _ask(port: Port, now: int) -> bool:
    """Send one question; return False if there is none."""
    service = service_at(port.service, 0)
    enter(service.gate)
    member = next_question(port.service, port.plain, now)
    if member != NO_MEMBER:
        check(0 <= member < view_at(service.view_address, 0).member_count)
        address = view_at(service.view_address, 0).addresses + member * _ADDRESS_BYTES
        _send(port, service.message_words, address)
    leave(service.gate)
    return member != NO_MEMBER


@kernel
def run(port_addr: Address[Port]) -> None:
    """Ask and answer until the thread is to stop."""
    port = _port_at(port_addr, 0)
    scratch = stack_words(SCRATCH_WORDS)
    descriptors = stack_words(2)
    service, ready = service_at(port.service, 0), 1
    while True:
        for _ in range(_BURST if ready & 1 else 0):
            if not _receive(port):
                break
        is_last, is_busy = load_acquire(port_addr) != 0, True
        for _ in range(_BURST):
            if not _ask(port, monotonic_ns(scratch.ctypes.data)):
                is_busy = False
                break
        if is_last:
            return
        watch(descriptors, 0, port.socket)
        watch(descriptors, 1, port.wake_fd)
        limit_ns = _CHECK_OPEN_NS if service.has_open else _REST_NS
        ready = poll_descriptors(descriptors, 0 if is_busy else limit_ns)
        if ready & 2:
            silence(port.wake_fd, scratch.ctypes.data)

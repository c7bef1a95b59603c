"""Kernels that seal and open PSP packets. ``emulator.link.psp`` describes the design."""

from __future__ import annotations

from emulator.wire._byte_kernels import get_be, get_be64, put_be
from emulator.wire.frames import FRAME, BurstRecord, Frame, burst_at, frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.calls import call, call_five, exported
from kvlane.kernels.native.rawmem import accessor, copy
from kvlane.kernels.native.records import Address, Function, dtype_of

FIRST_WORD = 0x11_01_02_01
"""Next header UDP; no cookie; two words in clear; version 0 (AES-128-GCM) and the fixed bit."""
SPI_AT, IV_AT, INNER_UDP_AT = 4, 8, 16
CLEAR_BYTES = 24
"""The PSP header and the inner UDP header, which are authenticated but not encrypted."""
ICV_BYTES = 16
OVERHEAD_BYTES = CLEAR_BYTES + ICV_BYTES
LABEL_MASK = 0xFFFFF

_BTH_BYTES, _QPN_AT = 12, 5
_FRAME_BYTES = FRAME.itemsize
_GET_TAG, _SET_TAG = 0x10, 0x11  # EVP_CTRL_AEAD_* of openssl/evp.h


class Association:
    """Both directions of a queue pair. Its index is in the low bits of QP number, SPI and label."""

    qpn: int  # the protected queue pair, or 0
    rx_spi: int
    rx_function: Address[Function]  # this and the next field come from a PacketKey
    rx_handle: int
    rx_iv: int  # the highest IV of an authentic packet
    remote_qpn: int
    tx_spi: int  # 0 until the queue pair is connected
    tx_function: Address[Function]
    tx_handle: int


ASSOCIATION = dtype_of(Association)

PSP_COUNTERS = ("malformed", "unknown_spi", "replayed", "bad_icv", "wrong_qp", "plain", "unsent")


class PspPort:
    """State of one ``PspLink``. Its last fields are the ``PSP_COUNTERS``."""

    associations: Address[Association]
    index_mask: int
    iv: int  # the last IV sent; all keys share it, since a peer may name one key twice
    wire: Address[BurstRecord]  # for sealed frames
    link_context: int  # this and the next two fields come from the link below
    link_send: Address[Function]
    link_receive: Address[Function]
    malformed: int
    unknown_spi: int
    replayed: int
    bad_icv: int
    wrong_qp: int
    plain: int
    unsent: int


class EvpKey:
    """A keyed ``EVP_CIPHER_CTX``, and the OpenSSL functions that work on it."""

    context: int
    init: Address[Function]
    cipher: Address[Function]
    control: Address[Function]


class GcryptKey:
    """A keyed handle of libgcrypt, and its functions for each part of a packet."""

    context: int
    nonce: Address[Function]
    clear: Address[Function]
    cipher: Address[Function]
    tag: Address[Function]


PSP_PORT, EVP_KEY, GCRYPT_KEY = dtype_of(PspPort), dtype_of(EvpKey), dtype_of(GcryptKey)

_gcrypt_key_at = accessor(GcryptKey)
_association_at = accessor(Association)
_psp_port_at = accessor(PspPort)
_evp_key_at = accessor(EvpKey)


@kernel
def _evp(function: Address[Function], key: EvpKey, first: int, second: int, third: int) -> int:
    """Call an OpenSSL function. It returns a C int, so the upper bits are undefined."""
    return int(call(function, key.context, first, second, third) & 0xFFFFFFFF)


@kernel
def _crypt(key: EvpKey, packet: Address[bytes], source: Address[bytes], nbytes: int) -> bool:
    """Give GCM the nonce (SPI and IV), the clear bytes and the frame."""
    return bool(
        _evp(key.init, key, 0, 0, packet + SPI_AT) == 1
        and _evp(key.cipher, key, 0, packet, CLEAR_BYTES) == CLEAR_BYTES
        and _evp(key.cipher, key, packet + CLEAR_BYTES, source, nbytes) == nbytes
    )


def _evp_seal(
    handle: Address[EvpKey], packet: Address[bytes], source: Address[bytes], nbytes: int
) -> int:
    key = _evp_key_at(handle, 0)
    icv = packet + CLEAR_BYTES + nbytes
    if not _crypt(key, packet, source, nbytes) or _evp(key.cipher, key, icv, 0, 0) != 0:
        return 0
    return _evp(key.control, key, _GET_TAG, ICV_BYTES, icv)


def _evp_open(
    handle: Address[EvpKey], packet: Address[bytes], source: Address[bytes], nbytes: int
) -> int:
    key = _evp_key_at(handle, 0)
    icv = source + nbytes
    authentic = (
        _crypt(key, packet, source, nbytes)
        and _evp(key.control, key, _SET_TAG, ICV_BYTES, icv) == 1
        and _evp(key.cipher, key, icv, 0, 0) == 0
    )
    return 1 if authentic else 0


def _gcrypt(
    handle: Address[GcryptKey], packet: Address[bytes], source: Address[bytes], nbytes: int
) -> int:
    """Seal or open, as the key's functions do. Each returns a C unsigned that is 0 on success."""
    key, inner = _gcrypt_key_at(handle, 0), packet + CLEAR_BYTES
    error = call(key.nonce, key.context, packet + SPI_AT, INNER_UDP_AT - SPI_AT, 0)
    error |= call(key.clear, key.context, packet, CLEAR_BYTES, 0)
    error |= call_five(key.cipher, key.context, inner, nbytes, source, nbytes)
    error |= call(key.tag, key.context, inner + nbytes, ICV_BYTES, 0)
    return 1 if error & 0xFFFFFFFF == 0 else 0


@kernel
def _seal(port: PspPort, frame: Frame, source: Address[bytes], packet: Address[bytes]) -> int:
    """Write a frame's packet; return its length, or 0 if its queue pair has lost its key."""
    if frame.flow_label == 0:
        copy(packet, source, frame.length)
        return int(frame.length)
    own = _association_at(port.associations, frame.flow_label & port.index_mask)
    if (
        own.tx_spi == 0
        or (own.qpn & LABEL_MASK) != frame.flow_label
        or own.remote_qpn != get_be(source + _QPN_AT, 3)
    ):
        return 0
    port.iv += 1
    put_be(packet, (FIRST_WORD << 32) | own.tx_spi, 8)
    put_be(packet + IV_AT, port.iv, 8)
    put_be(packet + INNER_UDP_AT, (frame.src_port << 16) | frame.dst_port, 4)
    put_be(packet + INNER_UDP_AT + 4, (frame.length + CLEAR_BYTES - INNER_UDP_AT) << 16, 4)
    if call(own.tx_function, own.tx_handle, packet, source, frame.length) != 1:
        return 0
    return int(frame.length + OVERHEAD_BYTES)


@kernel
def _fill_wire(port: PspPort, burst: BurstRecord, first: int) -> int:
    """Seal frames from ``first`` on until one fails; return the count. The packets are contiguous,
    as UDP_SEGMENT needs them."""
    wire = burst_at(port.wire, 0)
    wire.count = used = 0
    for index in range(first, burst.count):
        frame = frame_at(burst.frames, index)
        length = _seal(port, frame, burst.arena + frame.offset, wire.arena + used)
        if length == 0:
            break
        descriptor = wire.frames + wire.count * _FRAME_BYTES
        copy(descriptor, burst.frames + index * _FRAME_BYTES, _FRAME_BYTES)
        sealed = frame_at(descriptor, 0)
        sealed.offset, sealed.length, sealed.flow_label = used, length, 0
        used += length
        wire.count += 1
    return int(wire.count)


def _send(
    context: Address[PspPort], burst_address: Address[BurstRecord], _second: int, _third: int
) -> int:
    """Send a burst. A frame that the link refuses is sealed again later, with a new IV."""
    port, burst = _psp_port_at(context, 0), burst_at(burst_address, 0)
    done = 0
    while done < burst.count:
        count = _fill_wire(port, burst, done)
        if count == 0:
            port.unsent += 1
            done += 1
            continue
        accepted = call(port.link_send, port.link_context, port.wire, 0, 0)
        if accepted < 0:
            return int(accepted)
        done += accepted
        if accepted < count:
            break
    return int(done)


@kernel
def _open(port: PspPort, frame: Frame, packet: Address[bytes]) -> bool:
    """Decrypt a packet in place and point the frame at its content, or count why not."""
    inner, nbytes = packet + CLEAR_BYTES, frame.length - OVERHEAD_BYTES
    if nbytes < _BTH_BYTES or get_be(packet, 4) != FIRST_WORD:
        port.malformed += 1
        return False
    spi, iv = get_be(packet + SPI_AT, 4), get_be64(packet + IV_AT)
    own = _association_at(port.associations, spi & port.index_mask)
    if own.qpn == 0 or own.rx_spi != spi:
        port.unknown_spi += 1
    elif iv <= own.rx_iv:
        port.replayed += 1
    elif call(own.rx_function, own.rx_handle, packet, inner, nbytes) != 1:
        port.bad_icv += 1
    elif get_be(inner + _QPN_AT, 3) != own.qpn:
        port.wrong_qp += 1
    else:
        own.rx_iv = iv
        frame.offset += CLEAR_BYTES
        frame.length = nbytes
        return True
    return False


@kernel
def _admits(port: PspPort, frame: Frame, packet: Address[bytes]) -> bool:
    """Whether the transport engine may see a received frame."""
    if frame.length < _BTH_BYTES:
        port.malformed += 1
        return False
    # In a BTH these two bytes would mean transport version 1, which does not exist.
    if get_be(packet, 2) == FIRST_WORD >> 16:
        return _open(port, frame, packet)
    if _association_at(port.associations, get_be(packet + _QPN_AT, 3) & port.index_mask).qpn != 0:
        port.plain += 1
        return False
    return True


def _receive(
    context: Address[PspPort], burst_address: Address[BurstRecord], now: int, _third: int
) -> int:
    port, burst = _psp_port_at(context, 0), burst_at(burst_address, 0)
    count = call(port.link_receive, port.link_context, burst_address, now, 0)
    if count <= 0:
        return int(count)
    kept = 0
    for index in range(count):
        frame = frame_at(burst.frames, index)
        if _admits(port, frame, burst.arena + frame.offset):
            if kept != index:
                target = burst.frames + kept * _FRAME_BYTES
                copy(target, burst.frames + index * _FRAME_BYTES, _FRAME_BYTES)
            kept += 1
    burst.count = kept
    return kept


EVP_SEAL = exported(_evp_seal)
EVP_OPEN = exported(_evp_open)
GCRYPT = exported(_gcrypt)
SEND = exported(_send)
RECEIVE = exported(_receive)

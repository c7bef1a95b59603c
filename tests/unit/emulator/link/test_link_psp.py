"""PSP between two udp devices: its format, its keys, and the packets that it drops."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.kdf import kbkdf
from scapy.contrib.psp import PSP

from emulator.link import psp, psp_cipher
from emulator.link.psp_keys import MASTER_BIT, ROTATION_NS, MasterKeys, PspGrant, derive_key
from emulator.wire.frames import Burst
from kvlane.errors import VerbsError
from kvlane.kernels.native.calls import PROTOTYPE, Callbacks
from kvlane.transport.verbs.backends import protection_of
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from tests.support.rdma.udp_ends import MEMORY_BYTES, UdpEnd, udp_ends

Ends = tuple[UdpEnd, UdpEnd]


@pytest.fixture(params=["fastest", "without libgcrypt", "callbacks"])
def ends(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ends]:
    if request.param == "callbacks":
        monkeypatch.setattr(psp, "fastest_key_maker", lambda: psp_cipher.CallbackKey)
    elif request.param == "without libgcrypt":
        monkeypatch.setattr(psp_cipher, "_gcrypt_maker", lambda: None)
        monkeypatch.setattr(psp, "fastest_key_maker", psp_cipher.fastest_key_maker.__wrapped__)
    with udp_ends() as both:
        yield both


def held_write(near: UdpEnd, far: UdpEnd) -> bytes:
    near.memory[:16] = ord("k")
    near.post(far, 16)
    return far.take_packet()


def opened(packet: bytes, receiver: UdpEnd) -> Any:
    parsed: Any = PSP(packet)
    parsed.decrypt(PspGrant.unpack(receiver.qp.endpoint.psp).key)
    return parsed


def sealed(content: bytes, receiver: UdpEnd) -> bytes:
    grant = PspGrant.unpack(receiver.qp.endpoint.psp)
    built: Any = PSP(nexthdr=17, cryptoffset=2, spi=grant.spi, iv=b"\1" * 8, data=content)
    built.encrypt(grant.key)
    return bytes(built)


def assert_round_trip(near: UdpEnd, far: UdpEnd, nbytes: int = MEMORY_BYTES - 3) -> None:
    data = np.random.default_rng(nbytes).integers(0, 256, nbytes, np.uint8)
    near.memory[:nbytes] = data
    assert near.move(far, nbytes) == WcStatus.SUCCESS
    near.memory[:] = 0
    assert near.move(far, nbytes, opcode=WrOpcode.RDMA_READ) == WcStatus.SUCCESS
    assert np.array_equal(near.memory[:nbytes], data)


def test_scapy_opens_our_packets_and_we_open_its(ends: Ends) -> None:
    near, far = ends
    packet = held_write(near, far)
    content = opened(packet, far).data
    ports = near.qp.endpoint.udp_port, far.qp.endpoint.udp_port
    assert struct.unpack_from(">4H", content) == (*ports, len(content), 0)
    assert b"k" * 16 in content
    assert b"k" * 8 not in packet
    near.deliver(far, sealed(content, far))
    assert far.memory[:16].tobytes() == b"k" * 16


@pytest.mark.parametrize("batching", ["auto", "messages"])
def test_protected_and_plain_queue_pairs_share_a_device(batching: str) -> None:
    with udp_ends(protected=False, timer=18, batching=batching) as (near, far):
        assert protection_of(near.device) == "psp"
        assert "link_psp_plain" not in near.device.counters()
        assert_round_trip(*UdpEnd(far.device, timer=18).join(UdpEnd(near.device, timer=18)))
        assert_round_trip(near, far)
        assert near.device.counters()["link_lost_receiving"] == 0


def test_data_survives_a_faulty_network() -> None:
    with udp_ends(timer=13, faults="drop=0.02,dup=0.1,reorder=0.03,corrupt=0.03") as (near, far):
        for nbytes in range(20_000, 20_012):
            assert_round_trip(near, far, nbytes)
        assert {"replayed", "bad_icv"} <= set(near.drops() | far.drops())


def test_a_capture_holds_no_payload(tmp_path: Path) -> None:
    with udp_ends(pcap=str(tmp_path / "pcap"), trace=str(tmp_path / "trace")) as (near, far):
        assert_round_trip(near, far, 5000)
    captured = (tmp_path / "pcap").read_bytes()
    assert len(captured) > 10_000
    assert near.memory[:16].tobytes() not in captured


def test_altered_and_cut_packets_are_dropped(ends: Ends) -> None:
    near, far = ends
    packet = held_write(near, far)
    for at in range(len(packet)):
        near.deliver(far, packet[:at] + bytes([packet[at] ^ 0x10]) + packet[at + 1 :])
        near.deliver(far, packet[: max(at, 1)])
    assert far.device.counters()["rx_accepted"] == 0
    assert {"malformed", "unknown_spi", "bad_icv"} <= set(far.drops())
    near.deliver(far, packet)
    assert far.memory[:16].all()


def test_old_packets_are_dropped_even_when_their_psn_is_due(ends: Ends) -> None:
    """The transport engine still expects the first PSN here, as it would again after a wrap."""
    near, far = ends
    first, second = held_write(near, far), held_write(near, far)
    for packet in second, first, second:
        near.deliver(far, packet)
    assert far.drops() == {"replayed": 2}
    assert not far.memory.any()


def test_a_plain_packet_is_dropped(ends: Ends) -> None:
    near, far = ends
    near.deliver(far, opened(held_write(near, far), far).data[8:])
    assert far.drops() == {"plain": 1}
    assert not far.memory.any()


def test_a_key_opens_only_its_own_queue_pair(ends: Ends) -> None:
    near, far = ends
    near.deliver(far, sealed(opened(held_write(near, far), far).data, UdpEnd(far.device)))
    assert far.drops() == {"wrong_qp": 1}
    assert not far.memory.any()


def test_claiming_an_endpoint_does_not_borrow_its_key(ends: Ends) -> None:
    near, far = ends
    other = UdpEnd(near.device, protected=False)
    other.qp.connect(replace(far.qp.endpoint, psp=b""))
    near.deliver(far, held_write(other, far))
    assert far.drops() == {"plain": 1}


def test_a_key_ends_with_its_queue_pair(ends: Ends) -> None:
    near, far = ends
    packet = held_write(near, far)
    far.qp.close()
    near.deliver(far, packet)
    near.deliver(UdpEnd(far.device), packet)
    assert far.drops() == {"unknown_spi": 2}


def test_unsent_frames_of_a_closed_queue_pair_never_leave(ends: Ends) -> None:
    layer, burst = psp.PspLayer(4, lambda: 0), Burst(2, 64)
    calls = layer.cover(ends[0].device._nic.link, burst, burst, Callbacks())
    burst.append(bytes(16), burst.frames[1])
    burst.frames[0].flow_label = layer.connect(6, 0, layer.protect(6))
    layer.forget(6)
    assert PROTOTYPE(calls.send)(calls.context, burst.address, 0, 0) == 1
    assert layer.counters()["link_psp_unsent"] == 1


def test_both_ends_must_be_protected(ends: Ends) -> None:
    near, far = ends
    plain, protected = UdpEnd(near.device, protected=False), UdpEnd(far.device)
    for one, other in (plain, protected), (protected, plain):
        with pytest.raises(VerbsError, match="same data_path"):
            one.join(other)
    for wrong in b"short", bytes(21), b"\1" * 21:
        with pytest.raises(VerbsError, match="malformed"):
            protected.qp.connect(replace(near.qp.endpoint, psp=wrong))
    with pytest.raises(VerbsError):
        near.join(protected)
    assert_round_trip(near, far, 100)
    assert "psp" not in repr(near.qp.endpoint)


def test_the_mtu_leaves_room_for_psp(ends: Ends, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(psp, "interface_mtu_bytes", lambda _: 4199)
    assert UdpEnd(ends[0].device).qp.endpoint.mtu_bytes == 2048


def test_a_session_outlives_its_master_key(ends: Ends) -> None:
    near, far = ends
    layer, _ = far.device._shared.with_psp()
    for _ in range(2):
        layer.masters.rotate()
        assert_round_trip(*UdpEnd(near.device).join(UdpEnd(far.device)), 100)
    assert_round_trip(near, far, 100)


def test_master_keys_rotate_by_age_and_before_an_spi_repeats() -> None:
    now = 0
    masters = MasterKeys(MASTER_BIT // 4, lambda: now)
    grants = [masters.grant(2) for _ in range(7)]
    now = ROTATION_NS
    grants.append(masters.grant(2))
    assert [grant.spi >> 31 for grant in grants] == [0, 0, 0, 1, 1, 1, 0, 1]
    assert len({grant.key for grant in grants}) == len(grants)


def test_derivation_is_that_of_nist_sp_800_108() -> None:
    master, spi = bytes(range(32)), 0x8000_0402
    reference = kbkdf.KBKDFCMAC(
        AES,
        kbkdf.Mode.CounterMode,
        length=16,
        rlen=4,
        llen=4,
        location=kbkdf.CounterLocation.BeforeFixed,
        label=b"Pv0",
        context=spi.to_bytes(4, "big"),
        fixed=None,
    )
    assert derive_key(master, spi) == reference.derive(master)


def test_a_wrong_or_missing_cipher_is_not_used() -> None:
    assert psp_cipher.is_sound(psp_cipher.fastest_key_maker())
    assert not psp_cipher.is_sound(lambda _, seals: psp_cipher.CallbackKey(bytes(16), seals))
    assert psp_cipher._evp_maker("json") is None

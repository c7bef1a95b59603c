"""The drop-in's mkeys rearrange, encrypt and sign bytes."""

import random

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

import emulator.pyverbs
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.mr import DmaBufMR
from emulator.pyverbs.providers.mlx5 import mlx5_enums as dv
from emulator.pyverbs.providers.mlx5.mlx5dv_crypto import Mlx5CryptoAttr
from emulator.pyverbs.providers.mlx5.mlx5dv_mkey import (
    Mlx5MrInterleaved,
    Mlx5SigBlockAttr,
    Mlx5SigBlockDomain,
    Mlx5SigCrc,
    Mlx5SigT10Dif,
)
from emulator.pyverbs.wr import SGE
from tests.support.rdma.pyverbs_endpoints import ALL_ACCESS, SUCCESS
from tests.support.rdma.pyverbs_mkeys import ALL_ENGINES, KEY, card_pair

READ, WRITE = e.IBV_WR_RDMA_READ, e.IBV_WR_RDMA_WRITE
DATA = random.Random(1).randbytes(1 << 14)
BLOCK = b"\xa5" * 512


@pytest.fixture
def card(request):
    with emulator.pyverbs.devices(like="bluefield-3", sanitize=getattr(request, "param", False)):
        yield


pytestmark = pytest.mark.usefixtures("card")
ALSO_SANITIZED = pytest.mark.parametrize(
    "card", [False, pytest.param(True, marks=pytest.mark.slow)], indirect=True
)


def read_by_peer(owner, peer, length):
    assert peer.transfer(READ, peer.sge(0, length), owner.mkey.rkey, 0) == SUCCESS
    return peer.mr.read(length, 0)


def write_by_peer(owner, peer, data):
    peer.mr.write(data, len(data))
    assert peer.transfer(WRITE, peer.sge(0, len(data)), owner.mkey.rkey, 0) == SUCCESS


def encrypted(data, unit_bytes, tweak):
    units = [data[at : at + unit_bytes] for at in range(0, len(data), unit_bytes)]
    ways = (modes.XTS((tweak + n).to_bytes(16, "little")) for n in range(len(units)))
    ciphers = (Cipher(algorithms.AES(KEY), way).encryptor() for way in ways)
    return b"".join(cipher.update(unit) for cipher, unit in zip(ciphers, units, strict=True))


def test_a_list_joins_ranges_for_a_peer_and_for_its_owner():
    owner, peer = card_pair()
    owner.configure(("layout_list", [owner.sge(9000, 3001), owner.sge(5, 999)]))
    write_by_peer(owner, peer, DATA[:4000])
    assert owner.mr.read(3003, 8999) == b"\0" + DATA[:3001] + b"\0"
    assert owner.mr.read(1001, 4) == b"\0" + DATA[3001:4000] + b"\0"
    local = SGE(2990, 20, owner.mkey.lkey)
    assert owner.transfer(WRITE, local, peer.mr.rkey, peer.mr.buf) == SUCCESS
    assert peer.mr.read(20, 0) == DATA[2990:3010]


@ALSO_SANITIZED
def test_an_interleaved_layout_takes_turns_and_skips():
    owner, peer = card_pair()
    owner.mr.write(DATA, len(DATA))
    entries = [
        Mlx5MrInterleaved(owner.mr.buf + at, count, skip, owner.mr.lkey)
        for at, count, skip in ((0, 700, 24), (8000, 8, 0))
    ]
    owner.configure(("layout_interleaved", 5, entries))
    rounds = (DATA[724 * n :][:700] + DATA[8000 + 8 * n :][:8] for n in range(5))
    assert read_by_peer(owner, peer, 5 * 708) == b"".join(rounds)
    write_by_peer(owner, peer, bytes(5 * 708))
    assert owner.mr.read(1448, 0) == bytes(700) + DATA[700:724] + bytes(700) + DATA[1424:1448]
    assert emulator.pyverbs.findings() == []


@ALSO_SANITIZED
def test_a_peer_reads_and_writes_ciphertext_with_a_tweak_that_carries():
    owner, peer = card_pair(ALL_ENGINES)
    tweak, tag, plain = (0xF1 << 120) + (1 << 64) - 2, b"\xfftag 123", DATA[: 5 * 520]
    dek = owner.new_dek(KEY + tag, has_keytag=True)
    cipher = Mlx5CryptoAttr(0, True, 0, 1, tweak.to_bytes(16, "little"), dek, tag)
    owner.configure(("layout_list", [owner.sge(0, len(plain))]), ("crypto", cipher))
    write_by_peer(owner, peer, encrypted(plain, 520, tweak))
    assert owner.mr.read(len(plain), 0) == plain
    peer.mr.write(bytes(len(plain)), len(plain))
    assert read_by_peer(owner, peer, len(plain)) == encrypted(plain, 520, tweak)
    assert emulator.pyverbs.findings() == []


@pytest.mark.parametrize("mistake", ["key tag", "closed key"])
def test_an_unusable_key_fails_the_request(mistake):
    owner, peer = card_pair(ALL_ENGINES)
    dek = owner.new_dek(KEY + b"12345678", has_keytag=True)
    cipher = Mlx5CryptoAttr(dek=dek, keytag=b"other" if mistake == "key tag" else b"12345678")
    owner.configure(("layout_list", [owner.sge(0, 512)]), ("crypto", cipher))
    if mistake == "closed key":
        dek.close()
    status = owner.transfer(WRITE, SGE(0, 512, owner.mkey.lkey), peer.mr.rkey, peer.mr.buf)
    assert status == e.IBV_WC_LOC_PROT_ERR


def crc(crc_type):
    return Mlx5SigBlockDomain(dv.MLX5DV_SIG_TYPE_CRC, crc=Mlx5SigCrc(crc_type))


@pytest.mark.parametrize(
    ("domain", "fields"),
    [
        (crc(0), ["699aca21"] * 2),
        (crc(1), ["4207e6b4"] * 2),
        (crc(2), ["8c8adb450cce85aa"] * 2),
        (
            Mlx5SigBlockDomain(dif=Mlx5SigT10Dif(0, 0, 0xABCD, 0xF0000007, 1)),
            ["9ec6abcdf0000007", "9ec6abcdf0000008"],
        ),
    ],
)
def test_the_wire_has_known_fields_until_a_reset(domain, fields):
    owner, peer = card_pair()
    owner.mr.write(BLOCK * 2, 1024)
    signature = Mlx5SigBlockAttr(wire=domain)
    owner.configure(("layout_list", [owner.sge(0, 1024)]), ("sig_block", signature))
    signed = b"".join(BLOCK + bytes.fromhex(field) for field in fields)
    assert read_by_peer(owner, peer, len(signed)) == signed
    owner.configure(conf_flags=1)
    assert read_by_peer(owner, peer, 1024) == BLOCK * 2


def test_a_wrong_field_is_reported_once_and_its_bytes_arrive():
    owner, peer = card_pair()
    signature = Mlx5SigBlockAttr(wire=crc(0), check_mask=dv.MLX5DV_SIG_MASK_CRC32)
    owner.configure(("layout_list", [owner.sge(0, 1024)]), ("sig_block", signature))
    write_by_peer(owner, peer, BLOCK + bytes.fromhex("699aca21") + BLOCK + b"\0\0\0\7")
    assert owner.mr.read(1024, 0) == BLOCK * 2
    error = owner.mkey.mkey_check()
    assert error.err_type == dv.MLX5DV_MKEY_SIG_BLOCK_BAD_GUARD
    wrong = error.sig_err
    assert (wrong.actual_value, wrong.expected_value, wrong.offset) == (0x699ACA21, 7, 516)
    assert owner.mkey.mkey_check().err_type == dv.MLX5DV_MKEY_NO_ERR


def test_a_layout_reaches_into_a_dma_buffer():
    owner, peer = card_pair()
    region = DmaBufMR(owner.pd, 3000, ALL_ACCESS, offset=5000)
    owner.configure(("layout_list", [SGE(5010, 2000, region.lkey)]))
    write_by_peer(owner, peer, DATA[:2000])
    assert region.read(2000, 10) == DATA[:2000]


@pytest.mark.parametrize("layout", [("layout_list", []), ("layout_interleaved", 1, [])])
def test_an_empty_layout_has_no_bytes(layout):
    owner, peer = card_pair()
    owner.configure(layout)
    assert peer.transfer(READ, peer.sge(0, 1), owner.mkey.rkey, 0) == e.IBV_WC_REM_ACCESS_ERR

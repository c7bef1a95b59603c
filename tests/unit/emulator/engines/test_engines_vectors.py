"""The engines give the published values of AES-XTS and of the signatures."""

from __future__ import annotations

import re

import cryptography_vectors
import pytest

from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from tests.support.roce.mkey_model import REF_REMAP, Cipher, Fields, Mismatch, MkeyModel, crc
from tests.support.roce.mkey_pair import EnginePair
from tests.support.roce.roce_work import towards, work

E, PI = "27182818284590452353602874713526", "31415926535897932384626433832795"
LONG_KEY = E + "62497757247093699959574966967627" + PI + "02884197169399375105820974944592"
COUNTING = bytes(range(256)) * 2
IEEE_1619 = {
    # From its annex B: key, tweak, plaintext, and the first 32 bytes of the ciphertext.
    2: (
        "11" * 16 + "22" * 16,
        0x3333333333,
        b"\x44" * 32,
        "c454185e6a16936e39334038acef838bfb186fff7480adc4289382ecd6d394f0",
    ),
    3: (
        "fffefdfcfbfaf9f8f7f6f5f4f3f2f1f0" + "22" * 16,
        0x3333333333,
        b"\x44" * 32,
        "af85336b597afc1a900b2eb21ec949d292df4c047e0b21532186a5971a227a89",
    ),
    4: (E + PI, 0, COUNTING, "27a7479befa1d476489f308cd4cfa6e2a96e4bbe3208ff25287dd3819616e89c"),
    10: (
        LONG_KEY,
        0xFF,
        COUNTING,
        "1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b",
    ),
}
BLOCK = b"\xa5" * 512


def sent(pair: EnginePair, model: MkeyModel, memory: bytes, nbytes: int) -> bytes:
    mkey, target = pair.mkey(pair.a, model, memory), pair.b.region(nbytes)
    write = work(WrOpcode.RDMA_WRITE, [mkey.part(0, nbytes)], **towards(target))
    assert pair.finish(pair.a, write) == [WcStatus.SUCCESS]
    return target.data.tobytes()


@pytest.mark.parametrize("number", IEEE_1619)
def test_the_cipher_gives_the_vectors_of_ieee_1619(number: int) -> None:
    key, tweak, plain, start = IEEE_1619[number]
    pair, secret = EnginePair(), bytes.fromhex(key)
    encrypted = sent(pair, MkeyModel(Cipher(secret, 512, tweak)), plain, len(plain))
    assert encrypted[:32].hex() == start
    decrypting = MkeyModel(Cipher(secret, 512, tweak, encrypts_on_tx=False))
    assert sent(pair, decrypting, encrypted, len(plain)) == plain


@pytest.mark.parametrize("units", [1, 3])
def test_a_later_unit_has_the_vector_of_its_own_tweak(units: int) -> None:
    key, tweak, plain, start = IEEE_1619[10]
    model = MkeyModel(Cipher(bytes.fromhex(key), 512, tweak - units))
    encrypted = sent(EnginePair(), model, plain * (units + 1), 512 * (units + 1))
    assert encrypted[512 * units :][:32].hex() == start


@pytest.mark.slow
@pytest.mark.parametrize("bits", [128, 256])
@pytest.mark.parametrize("folder", ["tweak-128hexstr", "tweak-dataunitseqno"])
def test_the_cipher_gives_the_vectors_of_nist(folder: str, bits: int) -> None:
    name = f"ciphers/AES/XTS/{folder}/XTSGenAES{bits}.rsp"
    with cryptography_vectors.open_vector_file(name, "r") as file:
        cases = [
            dict(re.findall(r"(\w+) = (\w+)", text)) for text in file.read().split("COUNT")[1:]
        ]
    # The manual allows no short job but a multiple of 16 bytes.
    cases = [case for case in cases if int(case["DataUnitLen"]) % 128 == 0]
    assert len(cases) == 600
    pair = EnginePair()
    for case in cases:
        if "i" in case:
            tweak = int.from_bytes(bytes.fromhex(case["i"]), "little")
        else:
            tweak = int(case["DataUnitSeqNumber"])
        given, wanted = (name for name in case if name in ("PT", "CT"))
        model = MkeyModel(Cipher(bytes.fromhex(case["Key"]), 512, tweak, given == "PT"))
        memory = bytes.fromhex(case[given])
        assert sent(pair, model, memory, len(memory)).hex() == case[wanted]


@pytest.mark.parametrize(
    ("fields", "second_field"),
    [
        # tests/mkey/sig.cc of SergeyGorenko/ibverbs-tests expects these of cards.
        (Fields("CRC32"), "699aca21"),
        (Fields("CRC32C"), "4207e6b4"),
        (Fields("CRC64"), "8c8adb450cce85aa"),
        (Fields("T10DIF_CRC", 512, False, 0x5678, 0xF0DEBC9A, REF_REMAP), "9ec65678f0debc9b"),
        (Fields("T10DIF_CRC", 512, True, 0x5678, 0xF0DEBC9A), "ec7d5678f0debc9a"),
    ],
)
def test_the_fields_are_those_of_cards(fields: Fields, second_field: str) -> None:
    wire = sent(EnginePair(), MkeyModel(wire=fields), 2 * BLOCK, 2 * fields.stride)
    assert wire[fields.stride + 512 :].hex() == fields.field(BLOCK, 1).hex() == second_field


@pytest.mark.parametrize(
    ("kind", "value"),
    [("CRC32", 0xFC891918), ("CRC32C", 0xE3069283), ("CRC64", 0xAE8B14860A799888)],
)
def test_the_models_crcs_have_their_check_values(kind: str, value: int) -> None:
    assert crc(kind, b"123456789", has_seed=True) == value


def test_a_changed_block_reports_the_computed_and_the_stored_crc() -> None:
    pair, field = EnginePair(), bytes.fromhex("699aca21")
    memory = BLOCK + field + b"\x5a" + BLOCK[1:] + field
    mkey, target = pair.mkey(pair.a, MkeyModel(memory=Fields("CRC32")), memory), pair.b.region(1024)
    write = work(WrOpcode.RDMA_WRITE, [mkey.part(0, 1024)], **towards(target))
    assert pair.finish(pair.a, write) == [WcStatus.SUCCESS]
    assert target.data.tobytes() == BLOCK + b"\x5a" + BLOCK[1:]
    assert mkey.check() == Mismatch("GUARD", 0xE33CB35A, 0x699ACA21, 516)
    assert mkey.check() is None

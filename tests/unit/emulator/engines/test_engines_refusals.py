"""The requests that an mkey fails, and settings that no library would pass."""

from __future__ import annotations

import errno
from random import Random
from typing import Any

import pytest

from emulator.engines.state import MAX_ENTRIES, MKEY_SETTINGS, MkeyFlags, Refusal, Setter
from kvlane.transport.verbs.enums import AccessFlags, QpType, WcStatus, WrOpcode
from tests.support.roce.mkey_model import Cipher, Fields, MkeyModel
from tests.support.roce.mkey_pair import KEY, EnginePair, Entry, Mkey
from tests.support.roce.mkey_workload import SHAPES, draw_model
from tests.support.roce.roce_pair import Pair
from tests.support.roce.roce_work import (
    part,
    post,
    post_receive,
    receive,
    statuses,
    to_port,
    towards,
    work,
)

OK = WcStatus.SUCCESS
CIPHER = MkeyModel(Cipher(KEY))
CRC = Fields("CRC32")
USES = {
    # The opcode, whether the mkey is the requester's, and the requester's status after a refusal.
    "source": (WrOpcode.RDMA_WRITE, True, WcStatus.LOC_PROT_ERR),
    "target of a READ": (WrOpcode.RDMA_READ, True, WcStatus.LOC_PROT_ERR),
    "receive": (WrOpcode.SEND, False, WcStatus.REM_OP_ERR),
    "peer's WRITE": (WrOpcode.RDMA_WRITE, False, WcStatus.REM_ACCESS_ERR),
    "peer's READ": (WrOpcode.RDMA_READ, False, WcStatus.REM_ACCESS_ERR),
}
each_use = pytest.mark.parametrize("use", USES)


def refusal_of(
    pair: EnginePair, mkey: Mkey, use: str, position: int = 0, nbytes: int = 512
) -> Refusal:
    """Use an mkey of ``pair.a``, and demand the status that belongs to the result."""
    opcode, is_local, status = USES[use]
    plain = pair.b.region(nbytes)
    if opcode == WrOpcode.SEND:
        post_receive(pair.a, receive([mkey.part(position, nbytes)]))
    if is_local:
        ended = pair.finish(pair.a, work(opcode, [mkey.part(position, nbytes)], **towards(plain)))
    else:
        ended = pair.finish(pair.b, work(opcode, [part(plain)], **mkey.at(position)))
    assert ended == [status if mkey.refusal else OK]
    assert all(entry.region.guards_hold() for entry in mkey.entries)
    return mkey.refusal


def configured(
    model: MkeyModel = CIPHER, nbytes: int = 2080, **changes: Any
) -> tuple[EnginePair, Mkey]:
    pair = EnginePair()
    mkey = Mkey.over(pair.a, model, bytes(nbytes))
    assert pair.finish(pair.a, mkey.configuration(**changes)) == [OK]
    return pair, mkey


@each_use
def test_an_mkey_needs_a_layout(use: str) -> None:
    assert refusal_of(*configured(setters=Setter.ACCESS), use) == Refusal.UNCONFIGURED


@each_use
def test_an_mkey_serves_only_its_protection_domain(use: str) -> None:
    pair, mkey = configured()
    pair.a.engine.qps.table[pair.a.qp].pd = 2
    assert refusal_of(pair, mkey, use) == Refusal.DOMAIN


@pytest.mark.parametrize(
    ("use", "flag"),
    [
        ("target of a READ", AccessFlags.LOCAL_WRITE),
        ("receive", AccessFlags.LOCAL_WRITE),
        ("peer's WRITE", AccessFlags.REMOTE_WRITE),
        ("peer's READ", AccessFlags.REMOTE_READ),
    ],
)
def test_each_use_needs_its_access_flag(use: str, flag: int) -> None:
    assert refusal_of(*configured(access=15 - flag), use) == Refusal.ACCESS
    assert refusal_of(*configured(access=flag), use) == Refusal.NONE


@pytest.mark.slow
@each_use
@pytest.mark.parametrize("position", [-516, 1032, 2**63 - 1])
def test_a_range_counts_bytes_on_the_wire(use: str, position: int) -> None:
    pair, mkey = configured(MkeyModel(wire=CRC), 1024)
    assert refusal_of(pair, mkey, use, 516, 516) == Refusal.NONE
    pair.a.poll()
    assert refusal_of(pair, mkey, use, position, 1) == Refusal.RANGE


@each_use
def test_an_mkey_for_crypto_needs_its_settings(use: str) -> None:
    assert refusal_of(*configured(setters=Setter.ACCESS | Setter.LAYOUT), use) == Refusal.NO_CRYPTO


@each_use
def test_a_destroyed_key_is_lost_also_if_another_has_its_entry(use: str) -> None:
    pair, mkey = configured()
    pair.a.engines.deks.destroy(mkey.dek)
    pair.a.engines.deks.create(1, KEY, has_tag=False, login=None)
    assert refusal_of(pair, mkey, use) == Refusal.LOST_DEK


def test_the_number_of_a_free_entry_names_no_key() -> None:
    pair, mkey = configured(dek=0)
    pair.a.engines.deks.destroy(mkey.dek)
    assert refusal_of(pair, mkey, "source") == Refusal.LOST_DEK


@pytest.mark.parametrize(
    ("pd", "key_tag", "refusal"), [(2, 1, Refusal.LOST_DEK), (1, 2, Refusal.KEY_TAG)]
)
def test_a_key_needs_its_domain_and_its_tag(pd: int, key_tag: int, refusal: Refusal) -> None:
    pair, mkey = configured()
    dek = pair.a.engines.deks.create(pd, KEY + b"\1" + bytes(7), has_tag=True, login=None)
    assert pair.finish(pair.a, mkey.configuration(dek=dek, key_tag=key_tag)) == [OK]
    assert refusal_of(pair, mkey, "source") == refusal


@pytest.mark.slow
@each_use
@pytest.mark.parametrize("model", [CIPHER, MkeyModel(memory=CRC), MkeyModel(wire=CRC)])
def test_only_a_peers_read_may_begin_within_a_block(use: str, model: MkeyModel) -> None:
    refusal = Refusal.NONE if use == "peer's READ" else Refusal.START
    assert refusal_of(*configured(model), use, 16, 496) == refusal


@pytest.mark.slow
@each_use
@pytest.mark.parametrize("first_unit", [0, 1])
@pytest.mark.parametrize(
    ("unit_bytes", "nbytes", "is_valid"),
    # The first six are the examples of mlx5dv_wr_set_mkey_crypto(3).
    [
        (512, 512, True),
        (512, 128, True),
        (512, 47, False),
        (520, 520, True),
        (520, 496, True),
        (520, 512, False),
        (520, 528, False),
        (512, 8, False),
    ],
)
def test_the_length_follows_the_manual(
    use: str, first_unit: int, unit_bytes: int, nbytes: int, is_valid: bool
) -> None:
    pair, mkey = configured(MkeyModel(Cipher(KEY, unit_bytes)))
    refusal = refusal_of(pair, mkey, use, first_unit * unit_bytes, nbytes)
    assert refusal == (Refusal.NONE if is_valid else Refusal.LENGTH)


@each_use
@pytest.mark.parametrize("fault", ["beyond its region", "deregistered", "an mkey"])
def test_an_entry_needs_its_region_at_each_use(use: str, fault: str) -> None:
    pair = EnginePair()
    first, second = pair.a.region(256), pair.a.region(255 if fault == "beyond its region" else 256)
    mkey = Mkey(pair.a, CIPHER, [Entry(first, 0, 256), Entry(second, 0, 256)])
    if fault == "an mkey":
        second.key, second.addr = mkey.key, 0
    assert pair.finish(pair.a, mkey.configuration()) == [OK]
    if fault == "deregistered":
        pair.a.engine.regions.deregister(second.key)
    assert refusal_of(pair, mkey, use) == Refusal.ENTRY


@each_use
def test_incoming_bytes_need_a_writable_region(use: str) -> None:
    pair = EnginePair()
    mkey = Mkey(pair.a, CIPHER, [Entry(pair.a.region(512, AccessFlags(0)), 0, 512)])
    assert pair.finish(pair.a, mkey.configuration()) == [OK]
    is_outgoing = use in ("source", "peer's READ")
    assert refusal_of(pair, mkey, use) == (Refusal.NONE if is_outgoing else Refusal.ENTRY)
    assert mkey.read() == bytes(512)


def test_a_refused_datagram_fails_its_receive() -> None:
    pair, mkey = configured()
    for port in pair.a, pair.b:
        port.kind = QpType.UD
        port.qp = port.new_qp()
        port.connect(port, 1024)
    post_receive(pair.a, receive([part(pair.a.region(40)), mkey.part(0, 512)]))
    send = work(WrOpcode.SEND, [part(pair.b.region(47))], **to_port(pair.a))
    assert pair.finish(pair.b, send) == [OK]
    assert (statuses(pair.a.poll()), mkey.refusal) == ([WcStatus.LOC_PROT_ERR], Refusal.LENGTH)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({"signature": [1, 1], "block_bytes": [512, 512]}, Refusal.ORDER),
        (
            {"signature": [1, 1], "block_bytes": [512, 512], "encrypts_on_tx": 0, "signs_first": 1},
            Refusal.ORDER,
        ),
        (
            {"signature": [1, 2], "block_bytes": [512, 512], "signs_first": 1, "copy_mask": 0},
            Refusal.COPY_MASK,
        ),
        *(({"unit_bytes": nbytes}, Refusal.SETTINGS) for nbytes in (0, -512, 513, 1 << 20)),
        *(({"signature": [0, 1], "block_bytes": [512, n]}, Refusal.SETTINGS) for n in (0, 1 << 20)),
        *(({"signature": [kind, 0], "block_bytes": 512}, Refusal.SETTINGS) for kind in (-1, 6)),
        *(({"repeats": repeats}, Refusal.SETTINGS) for repeats in (0, -1, 1 << 62)),
        *(({"skips": [skip] * MAX_ENTRIES}, Refusal.SETTINGS) for skip in (-1, 2**63 - 1)),
    ],
)
def test_a_refused_configuration_changes_nothing(changes: dict[str, Any], refusal: Refusal) -> None:
    pair, mkey = configured()
    assert pair.finish(pair.a, mkey.configuration(tweak_low=1, **changes)) == [
        WcStatus.LOC_QP_OP_ERR
    ]
    assert mkey.refusal == refusal
    pair.a.qp, pair.b.qp = pair.a.new_qp(), pair.b.new_qp()
    pair.a.connect(pair.b, 1024)
    pair.b.connect(pair.a, 1024)
    target = pair.b.region(512)
    assert pair.finish(
        pair.a, work(WrOpcode.RDMA_WRITE, [mkey.part(0, 512)], **towards(target))
    ) == [OK]
    assert target.data.tobytes() == CIPHER.transmit(bytes(512)).data


def test_a_configuration_without_settings_fails_also_without_engines() -> None:
    pair = Pair()
    post(pair.a, work(WrOpcode.CONFIGURE_MKEY))
    pair.run()
    assert statuses(pair.a.poll()) == [WcStatus.LOC_QP_OP_ERR]


def test_a_destroyed_mkey_opens_nothing() -> None:
    pair, mkey = configured()
    pair.a.engines.destroy_mkey(mkey.key)
    write = work(WrOpcode.RDMA_WRITE, [part(pair.b.region(512))], **mkey.at())
    assert pair.finish(pair.b, write) == [WcStatus.REM_ACCESS_ERR]


def test_a_flag_that_is_not_emulated_is_not_supported() -> None:
    with pytest.raises(OSError, match="not all emulated") as caught:
        EnginePair().a.engines.create_mkey(1, MkeyFlags.INDIRECT | 8)
    assert caught.value.errno == errno.EOPNOTSUPP


@pytest.mark.slow
@pytest.mark.checked
def test_wild_settings_in_mid_message_write_nothing_outside_the_region() -> None:
    rng, ended = Random(0), set()
    values = (0, 1, -1, 3, 5, 512, 520, 4160, 2**31, 2**55, 2**63 - 1, -(2**63))
    for _ in range(200):
        pair, mkey = configured(draw_model(rng, rng.choice(SHAPES)), rng.randint(8000, 9000))
        plain, nbytes = pair.b.region(8000), rng.choice((4096, 4160, 7168, rng.randrange(8000)))
        pair.b.engine.qps.table[pair.b.qp].window = pair.b.engine.qps.table[pair.b.qp].read_part = 2
        opcode = rng.choice((WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ))
        post(pair.b, work(opcode, [part(plain, 0, nbytes)], **mkey.at()))
        pair.step()
        changes = {name: rng.choice(values) for name in rng.sample(MKEY_SETTINGS.names or (), 2)}
        post(pair.a, mkey.configuration(**changes))
        pair.run()
        ended |= set(statuses(pair.a.poll() + pair.b.poll()))
        assert plain.guards_hold()
        assert mkey.entries[0].region.guards_hold()
    assert ended >= {OK, WcStatus.LOC_QP_OP_ERR, WcStatus.REM_ACCESS_ERR}

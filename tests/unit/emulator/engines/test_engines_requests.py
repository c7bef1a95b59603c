"""An mkey among the other requests: changes, invalidations, atomics, pipelining and faults."""

from __future__ import annotations

import errno

import pytest

from emulator.engines.state import MkeyFlags, Refusal, Setter
from emulator.roce.attributes import QpAttributes, QpMask
from emulator.roce.engine import AsyncEvent
from kvlane.transport.verbs.enums import EventType, QpState, SendFlags, WcOpcode, WcStatus, WrOpcode
from tests.support.roce.mkey_model import APP_ESCAPE, APP_REF_ESCAPE, Cipher, Fields, MkeyModel
from tests.support.roce.mkey_pair import KEY, EnginePair, Entry, Mkey
from tests.support.roce.roce_pair import LossyChannel
from tests.support.roce.roce_work import (
    part,
    pattern,
    post,
    post_receive,
    receive,
    statuses,
    towards,
    work,
    wr_ids,
)

OK = WcStatus.SUCCESS
WRITE, READ = WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ
FENCED = SendFlags.SIGNALED | SendFlags.FENCE
CRC = Fields("CRC32C")
CIPHER, SIGNED = MkeyModel(Cipher(KEY)), MkeyModel(wire=CRC)
DATA = pattern(4096).tobytes()


def lossy_pair(seed: int) -> EnginePair:
    pair = EnginePair(256)
    pair.to_a, pair.to_b = (LossyChannel(2 * seed + way, 0.15, 0.1, 0.1, 0) for way in (0, 1))
    for port in pair.a, pair.b:
        qp = port.engine.qps.table[port.qp]
        qp.retry_count = qp.retries_left = 100
    return pair


def sent(pair: EnginePair, mkey: Mkey, nbytes: int) -> bytes:
    target = pair.b.region(nbytes)
    assert pair.finish(pair.a, work(WRITE, [mkey.part(0, nbytes)], **towards(target))) == [OK]
    return target.data.tobytes()


def test_a_configuration_has_its_own_completion_opcode() -> None:
    pair = EnginePair()
    post(pair.a, Mkey.over(pair.a, CIPHER, DATA).configuration())
    pair.run()
    assert [wc.opcode for wc in pair.a.poll()] == [WcOpcode.CONFIGURE_MKEY]


def test_settings_stay_until_they_are_set_or_reset() -> None:
    pair, model = EnginePair(), MkeyModel(Cipher(KEY), wire=CRC)
    mkey = pair.mkey(pair.a, model, DATA)
    others = {"signature": 0, "tweak_low": 9, "repeats": 0}
    assert pair.finish(pair.a, mkey.configuration(setters=Setter.ACCESS, **others)) == [OK]
    assert sent(pair, mkey, 1032) == model.transmit(DATA[:1024]).data
    assert pair.finish(pair.a, mkey.configuration(setters=Setter.RESET_SIGNATURE)) == [OK]
    assert sent(pair, mkey, 1024) == CIPHER.transmit(DATA[:1024]).data


@pytest.mark.parametrize("opcode", [WRITE, READ], ids=lambda opcode: opcode.name)
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 6))]
)
def test_each_request_keeps_the_configuration_before_it_under_loss(
    opcode: WrOpcode, seed: int
) -> None:
    pair = lossy_pair(seed)
    ours, theirs = pair.a.region(4096), pair.b.region(4096)
    source, target = (ours, theirs) if opcode == WRITE else (theirs, ours)
    source.data[:] = pattern(4096)
    mkey, wanted = Mkey(pair.a, CIPHER, []), b""
    for at in range(0, 4096, 1024):
        mkey.entries = [Entry(ours, at, 1024)]
        transfer = work(opcode, [mkey.part(0, 1024)], **towards(theirs, at))
        post(pair.a, mkey.configuration(tweak_low=at), transfer)
        wanted += Cipher(KEY, tweak=at).apply(DATA[at : at + 1024], 0, encrypts=opcode == WRITE)
    assert pair.finish(pair.a, work(WrOpcode.LOCAL_INV, imm=mkey.key)) == [OK] * 9
    assert target.data.tobytes() == wanted


def test_an_equal_configuration_does_not_wait_for_earlier_sends() -> None:
    pair = EnginePair()
    mkey, target = pair.mkey(pair.a, CIPHER, DATA), pair.b.region(512)
    write = work(WRITE, [mkey.part(0, 512)], **towards(target))
    resets = mkey.configuration(setters=Setter.CRYPTO | Setter.RESET_SIGNATURE)
    post(pair.a, write, resets, write, mkey.configuration(tweak_low=1), write)
    assert len(pair.a.transmit(0)) == 2


def test_a_local_invalidation_clears_all_settings() -> None:
    pair = EnginePair()
    mkey = pair.mkey(pair.a, CIPHER, DATA)
    write = work(WRITE, [mkey.part(0, 512)], **towards(pair.b.region(512)))
    invalidate, layout = (
        work(WrOpcode.LOCAL_INV, imm=mkey.key),
        mkey.configuration(setters=Setter.LAYOUT),
    )
    assert pair.finish(pair.a, invalidate, layout, write) == [OK, OK, WcStatus.LOC_PROT_ERR]
    assert mkey.refusal == Refusal.NO_CRYPTO


@pytest.mark.parametrize("flags", [0, MkeyFlags.REMOTE_INVALIDATE])
def test_a_peer_invalidates_only_an_mkey_with_the_flag(flags: int) -> None:
    pair = EnginePair()
    mkey = Mkey.over(pair.b, CIPHER, DATA, flags)
    assert pair.finish(pair.b, mkey.configuration()) == [OK]
    post_receive(pair.b, receive())
    write = work(WRITE, [part(pair.a.region(512))], **mkey.at())
    ended = pair.finish(pair.a, work(WrOpcode.SEND_WITH_INV, imm=mkey.key), write)
    if flags:
        assert (ended, mkey.refusal) == ([OK, WcStatus.REM_ACCESS_ERR], Refusal.UNCONFIGURED)
    else:
        assert (ended[0], mkey.refusal) == (WcStatus.REM_ACCESS_ERR, Refusal.NOT_INVALIDATED)


def test_atomics_reach_their_words_through_layouts() -> None:
    pair = EnginePair()
    words, results = pair.b.region(64), pair.a.region(16)
    words.data.view("u8")[:] = range(100, 108)
    remote = Mkey(pair.b, MkeyModel(), [Entry(words, 8, 8, 8)], repeats=3)
    local = Mkey(pair.a, MkeyModel(), [Entry(results, 0, 1), Entry(results, 9, 7)])
    assert pair.finish(pair.b, remote.configuration()) == [OK]
    add = work(WrOpcode.ATOMIC_FETCH_AND_ADD, [local.part(0, 8)], compare_add=20, **remote.at(16))
    assert pair.finish(pair.a, local.configuration(), add) == [OK] * 2
    assert list(words.data.view("u8")) == [100, 101, 102, 103, 104, 125, 106, 107]
    assert local.read() == (105).to_bytes(8, "little")


@pytest.mark.parametrize(("model", "first_bytes"), [(MkeyModel(), 4), (CIPHER, 8), (SIGNED, 8)])
def test_an_atomic_needs_a_plain_word_in_one_entry(model: MkeyModel, first_bytes: int) -> None:
    pair = EnginePair()
    region = pair.b.region(1024)
    mkey = Mkey(pair.b, model, [Entry(region, 0, first_bytes), Entry(region, 512, 512)])
    assert pair.finish(pair.b, mkey.configuration()) == [OK]
    add = work(WrOpcode.ATOMIC_FETCH_AND_ADD, [part(pair.a.region(8))], compare_add=1, **mkey.at())
    assert pair.finish(pair.a, add) == [WcStatus.REM_ACCESS_ERR]
    assert (mkey.refusal, region.data.any()) == (Refusal.ATOMIC, False)


@pytest.mark.parametrize(("position", "nbytes"), [(1, 1039), (300, 1780), (515, 525), (700, 256)])
def test_a_read_that_begins_within_a_block_gets_the_bytes_of_its_place(
    position: int, nbytes: int
) -> None:
    pair, model = (
        EnginePair(256),
        MkeyModel(Cipher(KEY, 520, 5, signs_first=True), wire=Fields("CRC64")),
    )
    mkey, target = pair.mkey(pair.b, model, DATA), pair.a.region(nbytes)
    assert pair.finish(pair.a, work(READ, [part(target)], **mkey.at(position))) == [OK]
    assert target.data.tobytes() == model.transmit(DATA).data[position:][:nbytes]


def test_a_read_of_whole_packets_ignores_the_odd_bytes_at_the_mkeys_end() -> None:
    pair, model = EnginePair(), MkeyModel(Cipher(KEY, 4096))
    mkey, target = pair.mkey(pair.b, model, DATA[:1032]), pair.a.region(1024)
    assert pair.finish(pair.a, work(READ, [part(target)], **mkey.at())) == [OK]
    assert target.data.tobytes() == model.transmit(DATA[:1024]).data


def test_a_read_checks_no_block_of_its_unit_that_it_does_not_fetch() -> None:
    pair = EnginePair()
    model = MkeyModel(Cipher(KEY, 4096, signs_first=True), memory=CRC)
    memory = SIGNED.transmit(DATA[:1024]).data + bytes(6 * 516)
    mkey = pair.mkey(pair.b, model, memory)
    assert pair.finish(pair.a, work(READ, [part(pair.a.region(1024))], **mkey.at())) == [OK]
    assert mkey.check() is None


@pytest.mark.parametrize("cipher", [None, Cipher(KEY, 4096, encrypts_on_tx=False)])
def test_a_last_block_without_room_for_its_field_stays_within_the_layout(
    cipher: Cipher | None,
) -> None:
    pair = EnginePair()
    ours, theirs = pair.a.region(512), pair.b.region(512)
    theirs.data[:] = pattern(512)
    mkey = Mkey(pair.a, MkeyModel(cipher, memory=CRC), [Entry(ours, 0, 512)])
    read = work(READ, [mkey.part(0, 512)], **towards(theirs))
    assert pair.finish(pair.a, mkey.configuration(), read) == [OK] * 2
    assert sent(pair, mkey, 512) == theirs.data.tobytes()
    assert (mkey.check(), ours.guards_hold()) == (None, True)


@pytest.mark.parametrize(
    ("flags", "tags", "escapes"),
    [
        (0, "ffffffffffff", False),
        (APP_ESCAPE, "ffff00000000", True),
        (APP_ESCAPE, "fffeffffffff", False),
        (APP_REF_ESCAPE, "ffffffffffff", True),
        (APP_REF_ESCAPE, "fffffffffffe", False),
        (APP_ESCAPE | APP_REF_ESCAPE, "ffff00000000", False),
    ],
)
def test_tags_let_a_wrong_guard_escape(flags: int, tags: str, escapes: bool) -> None:
    pair, model = EnginePair(), MkeyModel(memory=Fields("T10DIF_CRC", flags=flags), check_mask=0xC0)
    mkey = pair.mkey(pair.a, model, DATA[:514] + bytes.fromhex(tags))
    assert sent(pair, mkey, 512) == DATA[:512]
    assert (mkey.check() is None) == escapes


@pytest.mark.parametrize("opcode", [WRITE, READ], ids=lambda opcode: opcode.name)
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 8))]
)
def test_repeated_packets_report_no_second_error(opcode: WrOpcode, seed: int) -> None:
    pair = lossy_pair(seed)
    memory = bytearray(SIGNED.transmit(DATA * 6).data)
    memory[2 * 516] ^= 1
    mkey = pair.mkey(pair.a if opcode == WRITE else pair.b, MkeyModel(memory=CRC), bytes(memory))
    if opcode == WRITE:
        post(pair.a, work(WRITE, [mkey.part(0, 6 * 4096)], **towards(pair.b.region(6 * 4096))))
    else:
        post(pair.a, work(READ, [part(pair.a.region(6 * 4096))], **mkey.at()))
    errors = []
    while pair.advance():
        errors += filter(None, [mkey.check()])
    assert statuses(pair.a.poll()) == [OK]
    assert [error.offset for error in errors] == [2 * 516]


@pytest.mark.parametrize("opcode", [WRITE, READ], ids=lambda opcode: opcode.name)
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 8))]
)
def test_a_fault_spoils_one_message_also_when_it_is_repeated(opcode: WrOpcode, seed: int) -> None:
    pair = lossy_pair(seed)
    sender, receiver = (pair.a, pair.b) if opcode == WRITE else (pair.b, pair.a)
    source = pair.mkey(sender, SIGNED, DATA)
    targets = [pair.mkey(receiver, SIGNED, bytes(4096)) for _ in range(3)]
    sender.engines.spoil_block()
    for target in targets:
        local, remote = (source, target) if opcode == WRITE else (target, source)
        post(pair.a, work(opcode, [local.part(0, 8 * 516)], **remote.at()))
    pair.run()
    assert statuses(pair.a.poll()) == [OK] * 3
    assert [target.read() == DATA for target in targets] == [False, True, True]
    assert [error and (error.part, error.offset) for error in map(Mkey.check, targets)] == [
        ("GUARD", 0),
        None,
        None,
    ]


def test_a_fault_waits_for_a_signed_block() -> None:
    pair = EnginePair()
    unsigned, signed = pair.mkey(pair.a, CIPHER, DATA), pair.mkey(pair.a, SIGNED, DATA)
    pair.a.engines.spoil_block()
    assert sent(pair, unsigned, 512) == CIPHER.transmit(DATA[:512]).data
    assert sent(pair, signed, 100) == DATA[:100]
    assert SIGNED.receive(sent(pair, signed, 516)).mismatch is not None
    assert SIGNED.receive(sent(pair, signed, 516)).mismatch is None


def test_a_fault_spoils_one_incoming_message() -> None:
    pair = EnginePair()
    source, target = pair.mkey(pair.a, SIGNED, DATA), pair.mkey(pair.b, SIGNED, DATA)
    pair.b.engines.spoil_block()
    for is_spoiled in True, False:
        assert pair.finish(pair.a, work(WRITE, [source.part(0, 1032)], **target.at())) == [OK]
        assert (target.check() is not None, target.read() != DATA) == (is_spoiled, is_spoiled)


def post_pipeline(pair: EnginePair, opcode: WrOpcode, *, is_wrong: bool) -> Mkey:
    """Post a checked transfer, a SEND with a fence and the ID 2, and one without."""
    model, signed = MkeyModel(memory=CRC, wire=CRC), SIGNED.transmit(DATA[:1024]).data
    signed = signed[:-1] + bytes([signed[-1] ^ is_wrong])
    mkey, remote = pair.mkey(pair.a, model, signed), pair.b.region(1032)
    remote.data[:] = list(signed)
    post_receive(pair.b, *(receive([part(pair.b.region(8))]) for _ in range(2)))
    post(
        pair.a,
        work(opcode, [mkey.part(0, 1032)], **towards(remote)),
        work(WrOpcode.SEND, [part(pair.a.region(8))], FENCED, wr_id=2),
        work(WrOpcode.SEND, [part(pair.a.region(4))], wr_id=3),
    )
    pair.run()
    return mkey


@pytest.mark.parametrize("opcode", [WRITE, READ], ids=lambda opcode: opcode.name)
def test_a_wrong_field_stops_a_pipeline_whose_reply_can_be_cancelled(opcode: WrOpcode) -> None:
    pair = lossy_pair(3)
    port = pair.a
    port.engines.pipeline_signatures(port.qp)
    mkey = post_pipeline(pair, opcode, is_wrong=True)
    assert (wr_ids(port.poll()), port.state, pair.b.poll()) == ([1], QpState.SQD, [])
    assert port.engine.take_events() == [AsyncEvent(EventType.SQ_DRAINED, port.number)]
    assert mkey.check() is not None
    assert [port.engines.cancel_sends(port.qp, wr_id) for wr_id in (1, 2, 2)] == [0, 1, 1]
    port.engine.qps.modify(port.qp, QpAttributes(qp_state=QpState.RTS), QpMask.STATE)
    pair.run()
    ended = [(wc.wr_id, wc.status, wc.opcode) for wc in port.poll()]
    assert ended == [(2, OK, WcOpcode.SEND), (3, OK, WcOpcode.SEND)]
    assert [wc.byte_len for wc in pair.b.poll()] == [4]


@pytest.mark.parametrize(("pipelines", "is_wrong"), [(True, False), (False, True)])
def test_a_queue_stops_only_with_pipelining_and_a_wrong_field(
    pipelines: bool, is_wrong: bool
) -> None:
    pair = EnginePair()
    if pipelines:
        pair.a.engines.pipeline_signatures(pair.a.qp)
    post_pipeline(pair, READ, is_wrong=is_wrong)
    assert (wr_ids(pair.a.poll()), pair.a.state) == ([1, 2, 3], QpState.RTS)
    with pytest.raises(OSError, match="not in SQD") as caught:
        pair.a.engines.cancel_sends(pair.a.qp, 2)
    assert caught.value.errno == errno.EINVAL

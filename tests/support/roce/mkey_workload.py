"""Random transfers through mkeys, whose every byte and error the plain model predicts."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import Any, NamedTuple

from kvlane.transport.verbs.enums import QpType, WcStatus, WrOpcode
from tests.support.roce.mkey_model import KINDS, Cipher, Fields, Mismatch, MkeyModel
from tests.support.roce.mkey_pair import EnginePair, EnginePort, Entry, Mkey
from tests.support.roce.roce_pair import Channel, Frame, LossyChannel
from tests.support.roce.roce_work import post, post_receive, receive, statuses, to_port, work

SIZES = (512, 520, 4048, 4096, 4160)
MTUS = (256, 512, 1024, 2048, 4096)
ROWS = {
    # Whether memory and wire have fields, encrypt_on_tx, and SIGNATURE_BEFORE_CRYPTO_ON_TX.
    # None stands for either value. The letters are those of mlx5dv_wr_set_mkey_crypto(3).
    "A": (False, False, True, None),
    "B": (False, True, True, False),
    "C": (False, True, True, True),
    "D": (True, False, True, True),
    "E": (True, True, True, True),
    "F": (False, False, False, None),
    "G": (False, True, False, False),
    "H": (True, False, False, False),
    "I": (True, True, False, False),
    "J": (True, False, False, True),
}
WITHOUT_CIPHER = {
    "plain": (False, False),
    "memory": (True, False),
    "wire": (False, True),
    "both": (True, True),
}
SHAPES = (*ROWS, *WITHOUT_CIPHER)
_TWEAKS = (0, 2**63 - 1, 2**64 - 2, 2**65 - 1, 2**127 - 1, 2**128 - 2)
_GRH_BYTES = 40
_FILL = 0xEE
_MAX_PERIOD_BYTES = 34_000
_DATA_OPCODES = {0, 1, 2, 4, 6, 7, 8, 10, 13, 14, 15, 16}
_HEADER_BYTES = {6: 28, 10: 28, 13: 16, 15: 16, 16: 16}


def _draw_fields(rng: Random) -> Fields:
    app_tag, ref_tag = rng.choice((7, 0x1234, 0xFFFF)), rng.choice((0, 2**32 - 2, 2**32 - 1))
    return Fields(
        rng.choice(KINDS), rng.choice(SIZES), rng.random() < 0.5, app_tag, ref_tag, rng.randrange(8)
    )


def draw_model(rng: Random, shape: str) -> MkeyModel:
    """Return random settings for a row of the manual, or for a shape without a cipher."""
    has_memory, has_wire, *order = (ROWS | WITHOUT_CIPHER)[shape]
    memory, wire = (_draw_fields(rng) if has else None for has in (has_memory, has_wire))
    copy_mask, cipher = None, None
    if memory and wire and rng.random() < 0.6:
        kind = wire.kind if memory.is_dif and wire.is_dif else memory.kind
        wire = replace(wire, kind=kind, block_bytes=memory.block_bytes)
        copy_mask = rng.choice((None, rng.randrange(256)))
    if order:
        signs_first = rng.random() < 0.5 if order[1] is None else order[1]
        key, tweak = (
            rng.randbytes(rng.choice((32, 64))),
            rng.choice((*_TWEAKS, rng.getrandbits(128))),
        )
        cipher = Cipher(key, rng.choice(SIZES), tweak, bool(order[0]), signs_first)
    return MkeyModel(cipher, memory, wire, rng.choice((0xFF, rng.randrange(256))), copy_mask)


def _with_fields(fields: Fields | None, nbytes: int) -> int:
    return (
        nbytes + nbytes // fields.block_bytes * (fields.stride - fields.block_bytes)
        if fields
        else nbytes
    )


def _ciphered_fields(model: MkeyModel) -> Fields | None:
    """Return the fields that the cipher covers."""
    if model.cipher is None or model.cipher.encrypts_on_tx != model.cipher.signs_first:
        return None
    return model.wire if model.cipher.encrypts_on_tx else model.memory


def _period(model: MkeyModel) -> int:
    """Return the bytes of data after which all blocks and units begin together."""
    blocks = [fields.block_bytes for fields in (model.memory, model.wire) if fields]
    unit = model.cipher.unit_bytes if model.cipher else 1
    if covered := _ciphered_fields(model):
        unit = math.lcm(unit, covered.stride) // covered.stride * covered.block_bytes
    return math.lcm(unit, *blocks)


def _data_bytes(model: MkeyModel, wire_bytes: int) -> int | None:
    """Return the data in a message, or None if it ends in a field or the cipher forbids it."""
    nbytes = wire_bytes
    if model.wire:
        blocks, rest = divmod(wire_bytes, model.wire.stride)
        if rest >= model.wire.block_bytes:
            return None
        nbytes = blocks * model.wire.block_bytes + rest
    if cipher := model.cipher:
        job = _with_fields(_ciphered_fields(model), nbytes)
        if not cipher.takes(job) or 0 < job % cipher.unit_bytes < 16:
            return None
    return nbytes


def _steals_early(model: MkeyModel, wire_bytes: int) -> bool:
    """Whether a message's last unit is short and no multiple of 16."""
    job = _with_fields(_ciphered_fields(model), _data_bytes(model, wire_bytes) or 0)
    return model.cipher is not None and job % model.cipher.unit_bytes % 16 != 0


def _cuts(rng: Random, nbytes: int, count: int) -> list[int]:
    """Split a length into ``count`` parts, of which some may be empty."""
    places = sorted(rng.randint(0, nbytes) for _ in range(count - 1))
    return [stop - start for start, stop in pairwise([0, *places, nbytes])]


class _Piece:
    """A range of a new mkey with a random layout, for one SGE or as a remote target."""

    def __init__(self, rng: Random, port: EnginePort, model: MkeyModel, wire_bytes: int) -> None:
        self.model, self.wire_bytes, period = model, wire_bytes, _period(model)
        before = rng.choice((0, 1, 3)) * period if period <= _MAX_PERIOD_BYTES else 0
        data_bytes = _data_bytes(model, wire_bytes)
        assert data_bytes is not None
        self.position = _with_fields(model.wire, before)
        self._start = _with_fields(model.memory, before)
        self._stop = _with_fields(model.memory, before + data_bytes)
        repeats = rng.choice((1, 1, rng.randint(2, 9)))
        round_bytes = -(-(self._stop + rng.choice((0, 0, 8, 5000))) // repeats)
        entries = []
        for nbytes in _cuts(rng, round_bytes, rng.choice((1, 2, 3, 32))):
            offset, skip = rng.randrange(9), rng.randrange(9) * (repeats > 1)
            region = port.region(offset + (nbytes + skip) * repeats + 1)
            region.data[:] = _FILL
            entries.append(Entry(region, offset, nbytes, skip))
        self.mkey = Mkey(port, model, entries, repeats)
        self.memory = rng.randbytes(round_bytes * repeats)
        self.mkey.write(self.memory)
        self.mismatch: Mismatch | None = None

    def _hold(self, data: bytes) -> None:
        assert len(data) == self._stop - self._start
        self.memory = self.memory[: self._start] + data + self.memory[self._stop :]

    def valid_wire(self, rng: Random) -> bytes:
        """Return bytes with right fields for the wire."""
        memory = rng.randbytes(self._stop - self._start)
        return replace(self.model, copy_mask=0).transmit(memory, self._start).data

    def give(self, rng: Random, wire: bytes) -> bytes:
        """Fill the memory to send ``wire``, and perhaps spoil it; return what it will send."""
        memory = _spoiled(
            rng,
            replace(self.model, copy_mask=0).receive(wire, self.position).data,
            self.model.memory,
        )
        self._hold(memory)
        self.mkey.write(self.memory)
        sent, _, self.mismatch = self.model.transmit(memory, self._start)
        return sent

    def take(self, wire: bytes) -> None:
        """Predict the memory and the error after these bytes have come."""
        memory, _, self.mismatch = self.model.receive(wire, self.position)
        self._hold(memory)

    def verify(self) -> None:
        """Compare the memory and the error with the prediction, and look at all other bytes."""
        assert self.mkey.read() == self.memory, self.model
        assert (self.mkey.check(), self.mkey.check()) == (self.mismatch, None), self.model
        self.mkey.write(bytes([_FILL]) * len(self.memory))
        for entry in self.mkey.entries:
            assert entry.region.guards_hold()
            assert (entry.region.data == _FILL).all()


def _spoiled(rng: Random, data: bytes, fields: Fields | None) -> bytes:
    """Change up to two bytes, mostly in fields."""
    changed = bytearray(data)
    if fields and len(data) >= fields.stride:
        for _ in range(rng.choice((0, 1, 2))):
            end = rng.randint(1, len(data) // fields.stride) * fields.stride
            changed[end - rng.randint(1, 10)] ^= rng.randint(1, 255)
    return bytes(changed)


class _Transfer(NamedTuple):
    opcode: WrOpcode
    local: list[_Piece]
    remote: list[_Piece]
    wire: bytes


class _Tap:
    """Records the payload of each RC packet, and demands that a repeated one equals the first."""

    def __init__(self, channel: Channel, tally: Counter[str]) -> None:
        self._channel, self._tally = channel, tally
        self.payloads: dict[tuple[bytes, bool], dict[bytes, bytes]] = {}

    def __call__(self, frames: list[Frame]) -> list[Frame]:
        for packet, _ in frames:
            if packet[0] in _DATA_OPCODES:
                payload = packet[_HEADER_BYTES.get(packet[0], 12) : -4 - (packet[1] >> 4 & 3)]
                flow = self.payloads.setdefault((packet[5:8], packet[0] > 12), {})
                self._tally["repeated packets"] += packet[9:12] in flow
                assert flow.setdefault(packet[9:12], payload) == payload
        return self._channel(frames)

    def streams(self) -> list[bytes]:
        """Return the bytes of each queue pair's requests, and of its responses."""
        return [b"".join(flow.values()) for flow in self.payloads.values()]


class MkeyWorkload:
    """Transfers in both directions on several queue pairs at once, all drawn from one seed.

    ``tally`` counts the features that they have met.
    """

    def __init__(
        self, seed: int, shape: str, mtu_bytes: int, kind: QpType, loss: float = 0
    ) -> None:
        self._rng, self._shape, self._mtu_bytes, self._kind = Random(seed), shape, mtu_bytes, kind
        self.tally = Counter[str]()
        self._pair = pair = EnginePair(mtu_bytes, kind=kind, first_psn=2**24 - 5)
        self._taps = [
            _Tap(LossyChannel(2 * seed + way, loss, loss, loss, 0), self.tally) for way in (0, 1)
        ]
        pair.to_a, pair.to_b = self._taps

    def run(self, connections: int = 2, longest_bytes: int = 12_000) -> None:
        """Carry out and verify two transfers from each end of each connection."""
        pair, rng = self._pair, self._rng
        opcodes = [WrOpcode.SEND, WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ]
        opcodes = opcodes[: {QpType.RC: 3, QpType.UC: 2, QpType.UD: 1}[self._kind]]
        if self._kind == QpType.UD:
            longest_bytes = self._mtu_bytes
        plans = [
            [
                (port, peer, self._draw(port, peer, rng.choice(opcodes), longest_bytes))
                for port, peer in [(pair.a, pair.b), (pair.b, pair.a)] * 2
            ]
            for _ in range(connections)
        ]
        transfers = [transfer for plan in plans for _, _, transfer in plan]
        pieces = [piece for transfer in transfers for piece in transfer.local + transfer.remote]
        self._connect(QpType.RC)
        for piece in pieces:
            post(piece.mkey.port, piece.mkey.configuration())
        self._finish(len(pieces))
        for plan in plans:
            self._connect(self._kind)
            for port, peer, transfer in plan:
                self._post(port, peer, transfer)
        self._finish(len(transfers) + sum(each.opcode == WrOpcode.SEND for each in transfers))
        for piece in pieces:
            piece.verify()
            self.tally[piece.mismatch.part if piece.mismatch else "right"] += 1
        if self._kind == QpType.RC:
            streams = [stream for tap in self._taps for stream in tap.streams()]
            assert all(any(each.wire in stream for stream in streams) for each in transfers)

    def _finish(self, count: int) -> None:
        self._pair.run()
        assert statuses(self._pair.a.poll() + self._pair.b.poll()) == [WcStatus.SUCCESS] * count

    def _connect(self, kind: QpType) -> None:
        a, b = self._pair.a, self._pair.b
        for port in a, b:
            port.kind = kind
            port.qp = port.new_qp()
        for port, peer in (a, b), (b, a):
            port.connect(peer, self._mtu_bytes)
            qp = port.engine.qps.table[port.qp]
            qp.retry_count = qp.retries_left = 100
            qp.read_part, qp.window = self._rng.choice((0, 1, 3)), self._rng.choice((3, 64))

    def _draw_pair(self, longest_bytes: int, is_read: bool) -> tuple[MkeyModel, MkeyModel, int]:
        """Return settings for a source and a target, and a length that both allow."""
        rng = self._rng
        while True:
            model = draw_model(rng, self._shape)
            other = rng.choice((model, MkeyModel(), draw_model(rng, rng.choice(SHAPES))))
            source, target = rng.sample((model, other), 2)
            step = rng.choice(
                (
                    1,
                    16,
                    _with_fields(model.wire, _period(model)),
                    model.wire.stride if model.wire else 8,
                )
            )
            if step > longest_bytes:
                continue
            nbytes = step * rng.randint(1, longest_bytes // step)
            # A responder cannot tell a READ's last request from the earlier ones.
            if is_read and _steals_early(source, nbytes):
                continue
            if _data_bytes(source, nbytes) and _data_bytes(target, nbytes):
                return source, target, nbytes

    def _draw(
        self, port: EnginePort, peer: EnginePort, opcode: WrOpcode, longest_bytes: int
    ) -> _Transfer:
        rng, is_read = self._rng, opcode == WrOpcode.RDMA_READ
        source_port, target_port = (peer, port) if is_read else (port, peer)
        count = rng.choice((1, 1, 3)) if opcode == WrOpcode.SEND else 1
        sources, targets, wire = [], [], b""
        for _ in range(count):
            source_model, target_model, nbytes = self._draw_pair(longest_bytes // count, is_read)
            sources.append(source := _Piece(rng, source_port, source_model, nbytes))
            targets.append(target := _Piece(rng, target_port, target_model, nbytes))
            sent = source.give(rng, _spoiled(rng, target.valid_wire(rng), target_model.wire))
            target.take(sent)
            wire += sent
        self.tally[opcode.name] += 1
        local, remote = (targets, sources) if is_read else (sources, targets)
        return _Transfer(opcode, local, remote, wire)

    def _post(self, port: EnginePort, peer: EnginePort, transfer: _Transfer) -> None:
        local, remote = (
            [piece.mkey.part(piece.position, piece.wire_bytes) for piece in pieces]
            for pieces in (transfer.local, transfer.remote)
        )
        fields: dict[str, Any] = transfer.remote[0].mkey.at(transfer.remote[0].position)
        if self._kind == QpType.UD:
            header = peer.region(_GRH_BYTES)
            remote, fields = [(header.addr, _GRH_BYTES, header.key), *remote], to_port(peer)
        if transfer.opcode == WrOpcode.SEND:
            post_receive(peer, receive(remote))
        post(port, work(transfer.opcode, local, **fields))

"""Decrypt the frames of a RETRIEVE in batches, if encryption is their only step.

A ``WorkItem`` for each block costs Python time, during which the other threads wait for the GIL. So
these batches make items only from the first block that fails. Where the link maps the host's
memory, they decrypt straight into it, which saves the workspace's copy.
"""

from __future__ import annotations

from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

from dpu_agent.data._capsule_kernels import WHOLE
from dpu_agent.data.frame_mark import mark_of
from dpu_agent.data.offloaded import BATCH_BUFFERS
from dpu_agent.offload.batches import LINE_BYTES, Move, OffloadBatch, item_batches
from dpu_agent.offload.frames import BODY_AT, HEADER, ONLY_ENCRYPTED
from dpu_agent.offload.summing import crc32_of
from dpu_agent.offload.work import Bytes, RetrieveWork
from kvlane.capsule import KeyStatus
from kvlane.codecs.steps import TAG_BYTES
from kvlane.limits import KEY_BYTES

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    from dpu_agent.offload.key_ciphers import TenantCipher

_BATCH_BYTES = 8 << 20
"""Smaller batches are slower, because each passes between two threads."""


class DecryptionBatch:
    """Frames of one algorithm. See ``OffloadBatch``."""

    def __init__(self, work: RetrieveWork, algorithm: str) -> None:
        self.work, self.algorithm, self.nbytes = work, algorithm, 0
        self.positions: list[int] = []
        self._keys: list[bytes] = []
        self._frames: list[memoryview] = []
        self._moves: list[Move] = []
        self._sums: list[int] = []
        """The checksums of the first blocks, as far as they are decrypted."""
        self._is_in_place = self.is_delivered = False

    def add(self, position: int, key: bytes, frame: memoryview, addr: int, rkey: int) -> None:
        """Place a block behind the others."""
        length = len(frame) - BODY_AT - TAG_BYTES
        self.positions.append(position)
        self._keys.append(key)
        self._frames.append(frame)
        self._moves.append((self.nbytes, addr, rkey, length))
        self.nbytes += length + -length % LINE_BYTES

    def reads(self) -> list[Move]:
        """Return nothing: the frames lie in pinned slots."""
        return []

    def compute(self, memory: Bytes) -> int:
        """Decrypt up to the first block that fails."""
        view, cipher, gcms = self.work.command.view, self.work.pipeline.cipher, []
        assert cipher is not None
        # The keys come first: a key service may be slow, and both ends wait for an open view.
        with suppress(Exception):  # an item meets the error again, and reports it
            for gcm in cipher.working_keys(self.algorithm, self._frames):
                gcms.append(gcm)
        with view([], [move[1:] for move in self._moves]) if view else nullcontext() as targets:
            self._is_in_place = targets is not None
            bodies = targets or [memory.data[at:][:n] for at, _, _, n in self._moves]
            return self._decrypt(cipher, gcms, bodies)

    def _decrypt(self, cipher: TenantCipher, gcms: list[AESGCM], bodies: list[memoryview]) -> int:
        with suppress(Exception):  # an item meets this error again too
            for gcm, key, frame, body in zip(gcms, self._keys, self._frames, bodies, strict=False):
                cipher.decrypt_frame(gcm, key, frame, body)
                self._sums.append(crc32_of(body))
        self.is_delivered = self._is_in_place and len(self._sums) == len(bodies)
        return sum(map(len, bodies[: len(self._sums)]))

    def conclude(self, memory: Bytes) -> tuple[list[Move], list[OffloadBatch]]:  # noqa: ARG002
        """Report the decrypted blocks, and make items of the others."""
        work, done = self.work, len(self._sums)
        lengths, sums = work.command.results["length"], work.command.results["checksum"]
        for position, move, checksum in zip(self.positions, self._moves, self._sums, strict=False):
            lengths[position], sums[position] = move[3], checksum
        work.means.counts["decoded_blocks"] += done
        left = self.positions[done:]
        writes = [] if self._is_in_place else self._moves[:done]
        return writes, item_batches(work, work.items_at(left)) if left else []

    def abort(self) -> None:
        """Report all blocks as ABORTED."""
        self.work.command.results["status"][self.positions] = KeyStatus.ABORTED


def decryption_batches(work: RetrieveWork) -> list[OffloadBatch] | None:
    """Cut a RETRIEVE into batches; return None if any block needs an item."""
    command, means, arena = work.command, work.means, work.means.slots.view
    if arena is None or work.pipeline.cipher is None or command.part_offset != WHOLE:
        return None
    keys, stored = command.keys.tobytes(), command.results["length"].tolist()
    batches: list[DecryptionBatch] = []
    for position, (addr, rkey, room, *_) in enumerate(work.descriptors):
        if (slot := work.slots[position]) < 0:
            continue
        key = keys[position * KEY_BYTES : (position + 1) * KEY_BYTES]
        frame = arena[slot * means.slots.block_bytes :][: stored[position]]
        length = len(frame) - BODY_AT - TAG_BYTES
        if not 0 < length <= room:
            return None
        mark, claimed, recipe = HEADER.unpack_from(frame)
        algorithm = ONLY_ENCRYPTED.get(recipe)
        if algorithm is None or claimed != length or mark != mark_of(key):
            return None
        if not batches or not _has_room(batches[-1], algorithm, length):
            batches.append(DecryptionBatch(work, algorithm))
        batches[-1].add(position, key, frame, addr, rkey)
    return list(batches)


def _has_room(batch: DecryptionBatch, algorithm: str, length: int) -> bool:
    fits = batch.nbytes + length <= _BATCH_BYTES and len(batch.positions) < BATCH_BUFFERS
    return fits and batch.algorithm == algorithm

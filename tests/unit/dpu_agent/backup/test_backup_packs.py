"""The blocks that a packer reads, and those that it sends."""

import threading
from contextlib import closing
from hashlib import sha256

import numpy as np
import pytest

from dpu_agent.backup import known_blocks, packs
from dpu_agent.backup.repository import PACKS, Repository
from dpu_agent.backup.targets import FolderTarget
from dpu_agent.core.block_entries import ENTRY


@pytest.mark.slow
@pytest.mark.parametrize("part_blocks", [9, 999])
@pytest.mark.parametrize("seed", range(4))
def test_only_new_writes_are_read_and_only_new_bytes_are_sent(
    tmp_path, monkeypatch, seed, part_blocks
):
    monkeypatch.setattr(known_blocks, "BACKUP_PART_BLOCKS", part_blocks)
    monkeypatch.setattr(packs, "PACK_BYTES", 32768)
    monkeypatch.setattr(packs, "_FULL_BYTES", 24576)
    random, entries = np.random.default_rng(seed), np.zeros(60, ENTRY)
    entries["key"] = [bytes([number]) * 32 for number in range(60)]
    entries["length"] = entries["stored_length"] = random.choice([9, 4096, 9000, 40000], 60)
    values = [random.bytes(length) for length in entries["length"]]
    read, hashing = [], []

    def noted_sha256(start):
        hashing.append(threading.get_ident())
        return sha256(start)

    monkeypatch.setattr(known_blocks, "sha256", noted_sha256)

    def fill(some, memory):
        numbers = [key[0] for key in some["key"].tolist()]
        read.extend(numbers)
        for number, offset in zip(numbers, some["offset"].tolist(), strict=True):
            memory.data[offset : offset + len(values[number])] = values[number]
        return np.array(numbers) != 7  # this one has gone

    with closing(packs.PackWorkers()) as workers:
        packer = packs.Packer(Repository(FolderTarget(str(tmp_path))), workers, lambda *_: None)
        for some in np.split(entries.copy(), 12):
            packer.send(some, fill)
        assert len(hashing) == 59
        assert threading.get_ident() not in hashing  # the workers hash blocks that are surely new
        read.clear()
        packer.sent_bytes = 0
        written = sorted({*random.choice(60, 40).tolist(), 7})
        changed = [number for number in written[::3] if number != 7]
        entries["write"][written] = 1
        for number in changed:
            values[number] = random.bytes(len(values[number]))
        is_placed = packer.send(entries, fill)
    assert read == written
    assert packer.sent_bytes == packs.rooms_of(entries["length"][changed]).sum()
    placed = entries[is_placed][["key", "pack", "offset", "length"]].tolist()
    assert len(placed) == 59
    for key, pack, offset, length in placed:
        raw = (tmp_path / PACKS / pack.hex()).read_bytes()
        assert raw[offset : offset + length] == values[key[0]]

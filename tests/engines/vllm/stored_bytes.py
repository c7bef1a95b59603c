"""Reaches a stored block where no interface leads: in the memory of the agent's process."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import numpy as np
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1.core import kv_cache_utils

from host_driver.control import ControlClient
from host_driver.integrations.folder_name import FolderName
from host_driver.sync import connect_sync
from kvlane.control import convert
from kvlane.keys import adopted_key, root_key
from kvlane.namespace import Namespace
from tests.support.waiting import wait_until

TOP_EXPONENT_BIT = 0x40
"""In the last byte of a float32: a small number becomes a very large one."""


def namespace_of(target: str) -> Namespace:
    """The only namespace that an agent has sessions of."""
    with closing(ControlClient(target)) as control:
        (entry,) = control.stats().namespaces
    return convert.namespace_from_message(entry.namespace)


def first_block(target: str, model: Path, salt: bytes, prompt: list[int]) -> bytes:
    """The bytes of a prompt's first block, found by its tokens as an engine would."""
    namespace = namespace_of(target)
    hash_function = get_hash_fn_by_name("sha256")
    kv_cache_utils.init_none_hash(hash_function)
    tokens = tuple(prompt[: namespace.block_tokens])
    block_hash = kv_cache_utils.hash_block_tokens(hash_function, None, tokens)
    name = FolderName([model], time.time_ns())
    wait_until(lambda: name.value)
    key = adopted_key(root_key(namespace, salt), block_hash + name.value)
    block = np.zeros((1, namespace.block_bytes), np.uint8)
    with connect_sync(target, namespace=namespace, salt=salt) as dpu:
        result = dpu.retrieve([key], block)
    assert result.ok.all()
    return block.tobytes()


def flip_bit(process_id: int, block: bytes, offset: int, mask: int) -> int:
    """Flip bits of one byte in each copy of a block that a process has; returns how many."""
    flipped = 0
    with Path(f"/proc/{process_id}/mem").open("r+b", buffering=0) as memory:
        for line in Path(f"/proc/{process_id}/maps").read_text().splitlines():
            span, permissions, *_ = line.split()
            if not permissions.startswith("rw") or "[v" in line:
                continue
            start, end = (int(part, 16) for part in span.split("-"))
            memory.seek(start)
            content = memory.read(end - start) or b""
            found = content.find(block)
            while found >= 0:
                memory.seek(start + found + offset)
                memory.write(bytes([block[offset] ^ mask]))
                flipped += 1
                found = content.find(block, found + len(block))
    return flipped

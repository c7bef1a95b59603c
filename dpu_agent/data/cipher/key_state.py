"""The records by which cipher threads read a tenant's keys."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import Gate
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of, field

SECRET_BYTES = ORIGIN_BYTES = 32
"""A frame's *origin* is its data key's id and its salt, which name a working key."""


class Keyring:
    """A tenant's working keys, and the state of the file that they stem from."""

    gate: Address[Gate]  # guards the rest
    path: Address[bytes]  # PATH_BYTES with the name of the tenant's key file
    inode: int  # of that file, when the keys were read
    modified_ns: int
    file_bytes: int
    keys: Address[WorkingKey]  # a table that begins with one sealing key for each cipher
    key_count: int


class WorkingKey:
    """A key that opens the frames of one origin. A sealing key also makes them."""

    secret: NDArray[np.uint8] = field(("u1", SECRET_BYTES))
    origin: NDArray[np.uint8] = field(("u1", ORIGIN_BYTES))
    secret_bytes: int  # 0 = there is no key
    nonces: int  # the last one that a sealing key has used
    left_bytes: int  # that it may still seal


KEYRING = dtype_of(Keyring)
WORKING_KEY = dtype_of(WorkingKey)

keyring_at = accessor(Keyring)
key_at = accessor(WorkingKey)

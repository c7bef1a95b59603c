"""Means for tests of the NVMe over Fabrics target."""

import base64
import zlib
from random import Random

from kvlane_tools.nvme_host import NvmeStatusError


def chap_key(seed, transformation=0):
    """A key as `nvme gen-dhchap-key` prints it."""
    secret = Random(seed).randbytes(32)
    data = secret + zlib.crc32(secret).to_bytes(4, "little")
    return f"DHHC-1:0{transformation}:{base64.b64encode(data).decode()}:"


def status_of(call, *arguments, **options):
    """The NVMe status with which a call ends."""
    try:
        call(*arguments, **options)
    except NvmeStatusError as error:
        return error.status
    return 0

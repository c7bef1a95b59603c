"""The first keys of an agent that has blocks on SSD, and no record of a key.

A missing or empty list proves nothing: early releases kept none, and it may have been removed. So
the blocks themselves must show that none of them is encrypted.
"""

from __future__ import annotations

import logging
from typing import Any

from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.frames import Bytes, data_key_id
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.needed_keys import NeededKeys
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.ssd.encoded_block import RAW
from kvlane.errors import StorageError

_log = logging.getLogger(__name__)


def awaits_first_keys(config: OffloadConfig, nvme_directories: str) -> bool:
    """Return whether the blocks must be searched before the key directory is prepared."""
    if not config.key_directory:
        return False
    return NeededKeys(nvme_directories).is_undecided(KeyDirectory(config))


def make_first_keys(config: OffloadConfig, log: SegmentLog) -> None:
    """Prepare the key directory; raise ``StorageError`` unless all blocks prove to be plain."""
    directory, unlisted = KeyDirectory(config), list[int]()
    _log.info(
        "%s has no keys; reading a page of each block, to see that none needs any", directory.path
    )
    try:
        is_encrypted = log.cursor(unlisted.append).has_record(_is_encrypted)
        doubt = f"{sum(unlisted)} cannot be listed" if any(unlisted) else ""
    except OSError as error:
        is_encrypted, doubt = False, f"one cannot be read ({error.strerror or error})"
    if is_encrypted:
        raise StorageError(
            f"the SSD tier has encrypted blocks, but {directory.path} has no keys; mount or "
            f"restore it. If they are lost, empty the nvme directories"
        )
    if doubt:
        raise StorageError(
            f"the SSD tier's blocks may be encrypted, since {doubt}, and {directory.path} has no "
            f"keys; mount or restore it. If it never had any, run `kvlane keys init`"
        )
    directory.prepare()


def _is_encrypted(entry: Any, first_page: Bytes) -> bool:
    """The tier compresses no encrypted block, because none shrinks."""
    return entry["encoding"] == RAW and bool(data_key_id(entry["key"].tobytes(), first_page))

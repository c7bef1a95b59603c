"""The part of ``scale`` that measures the members of a cluster.

Two members with equally many blocks are both homes of all keys. So each has two directory entries
for each of its own blocks, as a member of a large cluster with ``directory_replicas: 2`` has.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from dpu_agent.security.cluster_key_file import add_key
from host_driver.cluster import ClusterClient
from host_driver.emulated import LaunchedAgent
from kvlane.errors import DeadlineError
from tests.studies.storage.scale_walks import StartAgent, memory_bytes

_SETTINGS = (
    "cluster.listen=127.0.0.1:0",
    "cluster.shared={directory_replicas: 2, mirror_members: 0}",
)
_PATIENCE_S, _LOOK_EVERY_S = 3600.0, 0.5


def member_bytes(start: StartAgent, folders: Sequence[Path], setting: str, blocks: int) -> float:
    """Return the mean memory of two members at rest. Each has a folder with so many blocks."""
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-scale-") as root, ExitStack() as stack:
        add_key(key_file := Path(root, "keys"))
        settings = [setting, *_SETTINGS, f"cluster.key_file={key_file}"]
        first = stack.enter_context(start(folders[:1], *settings))
        seeds = f'cluster.seeds=["{first.cluster}"]'
        members = first, stack.enter_context(start(folders[1:], *settings, seeds))
        until_s = time.monotonic() + _PATIENCE_S
        while not all(_is_at_rest(each, blocks) for each in members):
            if time.monotonic() > until_s:
                raise DeadlineError("the members have not listed all blocks; see their logs")
            time.sleep(_LOOK_EVERY_S)
        return sum(memory_bytes(each, "VmRSS") for each in members) / len(members)


def _is_at_rest(member: LaunchedAgent, blocks: int) -> bool:
    figures = ClusterClient(member.control, int(1000 * _PATIENCE_S)).view().figures
    is_busy = figures["lag_seconds"] or figures["filling_directory"] or figures["withholding"]
    # Keys may share a fingerprint, so the counts need not be exact.
    has_all = figures["directory_entries"] >= 0.999 * 2 * blocks
    return figures["alive_members"] == 2 and has_all and not is_busy

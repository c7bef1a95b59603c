"""Whether the blocks on the SSDs fit the settings of the next start."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from dpu_agent.base.report.units import bytes_text
from dpu_agent.config import AgentConfig
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.reads.cursor import SegmentCursor
from dpu_agent.segments.start.finding import inspected
from dpu_agent.segments.start.revision_witness import has_consent
from dpu_agent.segments.volume import Volume, segment_files
from dpu_agent.tiers.ssd.found_blocks import FoundBlocks
from dpu_agent.tiers.ssd.nvme import require_room_for
from kvlane.errors import StorageError, StorageFormatError
from kvlane_tools.diagnosis.findings import WARNING, Finding

_MOST_READ_BYTES = 64 << 30
"""The lists of larger logs would take too much memory beside a running agent."""


def check_stored_blocks(
    config: AgentConfig, log: SegmentLogConfig, volumes: Sequence[Volume]
) -> Finding | None:
    """Raise the error of a start that lacks room for persistent blocks, or warn of less capacity.

    It does not see which blocks are held, nor the blocks of a log that is large or has parity.
    """
    if has_consent(log.directories):
        found = "the file accept-loss lets the next start delete persistent and held blocks"
        return Finding(WARNING, "stored blocks", found, "remove it, unless you mean that")
    sizes = [len(segment_files(path)) * log.segment_bytes for path in log.directories]
    if not log.parity and 0 < sum(sizes) <= _MOST_READ_BYTES:
        # Other checks name damage, and a running agent may change the files meanwhile.
        with suppress(OSError, StorageError, StorageFormatError), inspected(log, volumes) as state:
            blocks = FoundBlocks(SegmentCursor(state).rest(), state.table.records)
            require_room_for(blocks, config.nvme, top_shape(config))
    if max(sizes) <= log.capacity_bytes:
        return None
    found = (
        f"a directory has {bytes_text(max(sizes))} of segment files, more than "
        f"nvme.capacity_bytes; the start is refused if persistent or held blocks do not fit"
    )
    return Finding(WARNING, "stored blocks", found, "check that setting")

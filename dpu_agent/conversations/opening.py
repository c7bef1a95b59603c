"""Opens the catalogue that belongs to a segment log."""

from __future__ import annotations

from contextlib import closing

from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.conversations.catalogue import Catalogue
from dpu_agent.conversations.mirrors import MirroredCatalogue
from dpu_agent.conversations.tree import Tree
from dpu_agent.segments.segment_log import SegmentLog


def open_catalogue(log: SegmentLog | None, environment: Environment = THIS_MACHINE) -> Catalogue:
    """Return the catalogue, which is in memory without a log, or raise ``StorageError``."""
    if log is None:
        return Catalogue(())
    if (stripes := log.stripes) is None:
        return Catalogue(log.config.directories)
    return MirroredCatalogue(stripes.sound_paths, stripes.directories.parity, environment)


def held_keys_of(log: SegmentLog) -> set[bytes]:
    """Return the keys of the held blocks, before the keeper has opened the catalogue."""
    with closing(open_catalogue(log)) as catalogue, catalogue.explained():
        return {key for page in Tree(catalogue).held() for _, key, _ in page}

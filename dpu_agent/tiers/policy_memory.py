"""Saves the learnt state of eviction policies to files, and loads it at the next start.

A file is replaced atomically, so a crash leaves the previous one. An unreadable file is renamed and
the policy starts untrained: losing the state costs hits, but must not stop the agent.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol, runtime_checkable

from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from kvlane.errors import ConfigError

_log = logging.getLogger(__name__)
_SUFFIX = ".learnt"
_DAMAGED = ".damaged"


@runtime_checkable
class _Learning(Protocol):
    def learnt(self) -> bytes:
        """Return the state that ``make_policy`` accepts as ``learnt``."""

    def adopt(self, learnt: bytes) -> bool:
        """Load such a state, unless the policy has learnt anything. Return whether it did."""


class PolicyMemory:
    """The policies' state files in one directory. With an empty name nothing is saved."""

    def __init__(self, directory: str) -> None:
        """Create the directory if it is missing. Raise ``ConfigError`` if it is not writable."""
        self._directory = Path(directory) if directory else None
        self._made: dict[tuple[str, Path], _Learning] = {}
        """Policies that learn, by tier and file."""
        self._kept: dict[Path, tuple[_Learning, BlockStore]] = {}
        self._failed = False
        if self._directory is not None:
            _require_writable(self._directory)

    def new_policy(
        self,
        tier: str,
        name: str,
        capacity_blocks: int,
        planned_blocks: int | None = None,
        *,
        tenant: str = "",
    ) -> EvictionPolicy:
        """Create the policy of a tier, or of one tenant in it, and load its saved state."""
        make = partial(make_policy, name, capacity_blocks, planned_blocks)
        path = (self._directory or Path()) / f"{tier}-{name}{_mark_of(tenant)}{_SUFFIX}"
        policy = _loaded(path, name, make) if self._directory and path.exists() else make()
        if isinstance(policy, _Learning):
            self._made[tier, path] = policy
        return policy

    def keep(self, tier: str, store: BlockStore) -> None:
        """Include a tier's policies in each later ``save``. ``store`` is the tier's store."""
        for (made_for, path), policy in self._made.items():
            if made_for == tier:
                self._kept[path] = (policy, store)

    def states(self) -> dict[str, bytes]:
        """Return each policy's state by the name of its file."""
        states = {}
        for path, (policy, store) in self._kept.items():
            with store.quiet():
                states[path.name] = policy.learnt()
        return states

    def adopt(self, states: Mapping[str, bytes]) -> int:
        """Give another agent's states to the policies that have learnt nothing; count them."""
        count = 0
        for path, (policy, store) in self._kept.items():
            with store.quiet(), suppress(ConfigError):
                count += path.name in states and policy.adopt(states[path.name])
        return count

    def save(self) -> None:
        """Write each policy's state. A failure is logged once and leaves the old file."""
        for name, learnt in self.states().items() if self._directory else ():
            path = (self._directory or Path()) / name
            try:
                _replace(path, learnt)
                self._failed = False
            except OSError as error:
                if not self._failed:
                    _log.warning("%s: cannot be written (%s); the old file is kept", path, error)
                self._failed = True

    @property
    def has_anything_to_save(self) -> bool:
        """Whether any of the included policies learns."""
        return bool(self._directory and self._kept)


def _mark_of(tenant: str) -> str:
    """Return a tenant's file name suffix: a hash, since its name may be invalid in a path."""
    return f"-{hashlib.blake2b(tenant.encode(), digest_size=8).hexdigest()}" if tenant else ""


def _loaded(path: Path, name: str, make: partial[EvictionPolicy]) -> EvictionPolicy:
    """Create a policy from its state file, or untrained if the file is unusable."""
    try:
        policy = make(learnt=path.read_bytes())
    except (ConfigError, OSError) as error:
        _log.warning("%s: not used, put aside as %s (%s)", path, _DAMAGED, error)
        _put_aside(path)
        return make()
    _log.info("the policy %s loaded its learnt state from %s", name, path)
    return policy


def _require_writable(directory: Path) -> None:
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        probe = directory / f"probe-{os.getpid()}"
        probe.write_bytes(b"")
        probe.unlink()
    except OSError as error:
        raise ConfigError(
            f"state.directory {directory}: cannot be written to ({error.strerror}); name another, "
            f"allow it in the systemd unit (ReadWritePaths=), or leave it empty"
        ) from error


def _put_aside(path: Path) -> None:
    try:
        path.replace(path.with_name(path.name + _DAMAGED))
    except OSError as error:
        _log.warning("%s: cannot be put aside (%s)", path, error)


def _replace(path: Path, content: bytes) -> None:
    beside = path.with_name(path.name + ".new")
    with beside.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    beside.replace(path)

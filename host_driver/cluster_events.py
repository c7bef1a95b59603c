"""The KV events of a whole cluster, for routers. This needs the extra ``kvlane[events]``."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path

from host_driver.cluster import ClusterClient
from kvlane.cluster.v1.gossip_pb2 import MEMBER_STATE_DEAD, Member
from kvlane.errors import KvlaneError
from kvlane.events.reader import EventReader

_MEMBERS_EVERY_S = 1.0
_ASK_TIMEOUT_MS = 1000


class ClusterEvents:
    """Follows every member that publishes events, as members come and go. For one thread."""

    def __init__(self, target: str, tls_directory: str | Path = "") -> None:
        """``target`` is the control plane of any member; later the others serve as well."""
        self._readers: dict[int, tuple[str, EventReader]] = {}
        self._tls_directory = tls_directory
        self._members = _present(ClusterClient(target, tls_directory=tls_directory))
        self._closed = threading.Event()
        threading.Thread(
            target=self._ask, args=(target,), name="kvlane-members", daemon=True
        ).start()

    def update(self) -> None:
        """Take in the events and the members that have come; this never waits."""
        self._follow(self._members)
        for _, reader in self._readers.values():
            reader.update()

    def match(self, chain: Sequence[bytes]) -> dict[str, int]:
        """The length of a chain's prefix on each member, by the member's control plane."""
        return {control: reader.blocks.match(chain) for control, reader in self._readers.values()}

    def close(self) -> None:
        """Close all subscriptions."""
        self._closed.set()
        self._follow({})

    def _ask(self, first: str) -> None:
        target, failures = first, 0
        while not self._closed.wait(_MEMBERS_EVERY_S):
            try:
                self._members = _present(
                    ClusterClient(target, _ASK_TIMEOUT_MS, self._tls_directory)
                )
            except KvlaneError:
                failures += 1
                targets = [first, *(member.control for member in self._members.values())]
                target = targets[failures % len(targets)]

    def _follow(self, present: dict[int, Member]) -> None:
        for boot in self._readers.keys() - present.keys():
            self._readers.pop(boot)[1].close()
        for boot, member in present.items():
            if member.events and boot not in self._readers:
                reader = EventReader(member.events, member.events_replay)
                self._readers[boot] = member.control, reader


def _present(client: ClusterClient) -> dict[int, Member]:
    return {
        member.boot: member for member in client.view().members if member.state < MEMBER_STATE_DEAD
    }

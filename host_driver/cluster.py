"""The blocking client of a cluster's API, which every member serves on its control plane."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from host_driver.control import DEFAULT_TIMEOUT_MS, ControlClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.cluster.v1 import cluster_pb2 as messages

_JOIN_TIMEOUT_MS = 15_000
_HANDOVER_TIMEOUT_MS = 1000 * 24 * 3_600_000
"""About the longest time that gRPC can state. Its keepalive finds an agent that is gone."""


class ClusterClient:
    """Each call connects to the agent at ``target``; errors are those of ``ControlClient``."""

    def __init__(
        self, target: str, timeout_ms: int = DEFAULT_TIMEOUT_MS, tls_directory: str | Path = ""
    ) -> None:
        parse_endpoint(target)
        self.target, self._timeout_ms = target, timeout_ms
        self._tls_directory = tls_directory

    def view(self) -> messages.GetClusterResponse:
        """Members, figures and settings as this agent sees them."""
        answer: messages.GetClusterResponse = self._call("GetCluster", messages.GetClusterRequest())
        return answer

    def locate(self, key: bytes) -> messages.LocateResponse:
        """The homes and holders of a key."""
        answer: messages.LocateResponse = self._call("Locate", messages.LocateRequest(key=key))
        return answer

    def join(self, seeds: Iterable[str]) -> list[str]:
        """Have the agent meet others, and return those that have answered."""
        return list(self._call("Join", messages.JoinRequest(seeds=seeds), _JOIN_TIMEOUT_MS).reached)

    def forget(self, address: str) -> None:
        """Declare that a member which is away never returns with its blocks."""
        self._call("Forget", messages.ForgetRequest(address=address))

    def admit(self, *, drops: bool) -> int:
        """Have an agent keep or drop the blocks that it withholds, and return their number."""
        request = messages.AdmitRequest(drops=drops)
        return int(self._call("Admit", request, _HANDOVER_TIMEOUT_MS).blocks)

    def drain(self, *, leaves: bool = False) -> messages.HandOverResponse:
        """Drain the agent, and wait for its handover. With ``leaves`` it is gone for good.

        The drain outlasts this call, and a second call waits for the same one.
        """
        request = messages.HandOverRequest(leaves=leaves)
        answer: messages.HandOverResponse = self._call("HandOver", request, _HANDOVER_TIMEOUT_MS)
        return answer

    def hand_over(self) -> tuple[int, int]:
        """Do as ``drain``; return the numbers of blocks that were taken, and that are left."""
        answer = self.drain()
        return answer.handed_blocks, answer.left_blocks

    def _call(self, method: str, request: object, least_ms: int = 0) -> Any:
        with closing(ControlClient(self.target, self._timeout_ms, self._tls_directory)) as control:
            return control.cluster(method, request, least_ms)

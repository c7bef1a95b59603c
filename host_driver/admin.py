"""The blocking client of an agent's storage and backups."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any

from host_driver.control import ControlClient, reach_agent
from host_driver.nodes import DOUBTFUL_CACHE, Nodes
from host_driver.tasks import OnProgress, outcome_of, request_for
from kvlane.base.settings.config import parse_endpoint
from kvlane.control.v1 import durability_pb2 as messages
from kvlane.control.v1.durability_pb2 import ListedBackup, TaskOutcome
from kvlane.errors import ConfigError

SCRUB_BYTES_PER_S = 256 << 20
"""The usual rate of a scrub, for each SSD directory."""
_TIMEOUT_MS = 300_000


class AdminClient:
    """Each call connects to the agent at ``target``; errors are those of ``ControlClient``.

    A task takes as long as it needs, whatever ``timeout_ms`` is. Damage that it finds raises no
    error: its outcome has ``is_flawed``, and ``notes`` that explain. If ``on_progress`` raises, a
    rebuild and a restore go on in the agent, and the other tasks stop. A ``bytes_per_s`` of 0 means
    no limit, except where a method says otherwise.
    """

    def __init__(
        self,
        target: str,
        timeout_ms: int = _TIMEOUT_MS,
        tls_directory: str | Path = "",
        *,
        tls_names: Sequence[str] = (),
    ) -> None:
        """The agent's certificate may have one of ``tls_names`` instead of its address."""
        parse_endpoint(target)
        self._reach = target, timeout_ms, tls_directory
        self._tls_names = tls_names

    def storage(self) -> messages.GetStorageResponse:
        """Return the parity, each directory's state and the running tasks."""
        answer: messages.GetStorageResponse = self._call("GetStorage", messages.GetStorageRequest())
        return answer

    def clear(
        self, *, tenant: str | None = None, on_progress: OnProgress | None = None
    ) -> TaskOutcome:
        """Evict all blocks, or a tenant's, on all nodes. Persistent and held ones stay.

        A tenant that no node knows raises ``ConfigError``.
        """
        if tenant == "":
            raise ConfigError("tenant is empty; name one, or pass None for all")
        target, timeout_ms, tls_directory = self._reach
        nodes = Nodes(
            target,
            tls_directory,
            show=lambda _name: nullcontext(on_progress),
            timeout_ms=timeout_ms,
            tls_names=self._tls_names,
        )
        tenants = [""] if tenant is None else nodes.require_known(tenant, doubts=[DOUBTFUL_CACHE])
        for each in tenants:
            nodes.remove("clear", each, goes_on=False)
        return nodes.outcome

    def scrub(
        self, *, bytes_per_s: int | None = None, on_progress: OnProgress | None = None
    ) -> TaskOutcome:
        """Check all data and parity, and repair them. The usual rate grows with the directories."""
        if bytes_per_s is None:
            bytes_per_s = SCRUB_BYTES_PER_S * len(self.storage().directories)
        return self._run("scrub", on_progress, bytes_per_s=bytes_per_s)

    def rebuild(
        self, *, bytes_per_s: int = 0, on_progress: OnProgress | None = None
    ) -> TaskOutcome:
        """Fill the lost directories from the others."""
        return self._run("rebuild", on_progress, bytes_per_s=bytes_per_s)

    def list_backups(self) -> list[ListedBackup]:
        """Return the backups in ``backup.target``, oldest first."""
        return list(self._call("ListBackups", messages.ListBackupsRequest()).backups)

    def create_backup(
        self, *, bytes_per_s: int = 0, on_progress: OnProgress | None = None
    ) -> TaskOutcome:
        """Make a backup, whose id is the outcome's ``backup``. The usual rate is the agent's."""
        return self._run("create", on_progress, bytes_per_s=bytes_per_s)

    def verify_backup(
        self,
        backup: str = "",
        *,
        is_quick: bool = False,
        bytes_per_s: int = 0,
        on_progress: OnProgress | None = None,
    ) -> TaskOutcome:
        """Check a backup, by default the newest. The usual rate is the agent's."""
        fields = {"backup": backup, "is_quick": is_quick, "bytes_per_s": bytes_per_s}
        return self._run("verify", on_progress, **fields)

    def prune_backups(
        self,
        *,
        keep: int | None = None,
        remove: str | None = None,
        bytes_per_s: int = 0,
        on_progress: OnProgress | None = None,
    ) -> TaskOutcome:
        """Keep the newest backups, by default ``backup.keep``, or remove the one that is named."""
        # The agent reads these values as absent, and would remove other backups than were meant.
        if keep == 0:
            raise ConfigError("keep is 0; keep at least 1, or remove each backup by its id")
        if remove == "":
            raise ConfigError("remove is empty; pass the id of a backup")
        return self._run("prune", on_progress, keep=keep, backup=remove, bytes_per_s=bytes_per_s)

    def restore_backup(
        self,
        backup: str = "",
        *,
        tenant: str | None = None,
        overwritten_values: bool = False,
        bytes_per_s: int = 0,
        on_progress: OnProgress | None = None,
    ) -> TaskOutcome:
        """Add a backup, by default the newest, to the agent. This undoes later deletions.

        In a cluster, ``overwritten_values`` also undoes the NVMe Stores whose values are lost.
        """
        if tenant == "":
            raise ConfigError("tenant is empty; name one, or pass None for all")
        fields = {"backup": backup, "tenant": tenant, "bytes_per_s": bytes_per_s}
        return self._run("restore", on_progress, overwritten_values=overwritten_values, **fields)

    def _connect(self) -> ControlClient:
        if self._tls_names:
            return reach_agent(*self._reach, self._tls_names)[0]
        return ControlClient(*self._reach)

    def _call(self, method: str, request: object) -> Any:
        with closing(self._connect()) as control:
            return control.durability(method, request)

    def _run(self, task: str, on_progress: OnProgress | None, **fields: Any) -> TaskOutcome:
        request = request_for(task, **fields)
        with closing(self._connect()) as control:
            return outcome_of(control.run_task(request), on_progress)

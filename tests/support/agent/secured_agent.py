"""An agent process with TLS, a policy and an audit log, all in one folder."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import host_driver
from dpu_agent.security.audit_keys import make_key_pair
from host_driver.control import ControlClient
from kvlane.control.tls import make_certificates
from tests.support.agent_process import AgentProcess
from tests.support.waiting import PATIENCE_S, wait_until

HOST = "spiffe://kvlane/host/"
POLICY = f"""\
rules:
  - identities: [{HOST}root]
    operations: [administer]
  - identities: [{HOST}ann]
    namespaces: [ann*]
    operations: [read, write, delete]
  - identities: [{HOST}bob]
    namespaces: [bob]
    operations: [read, write]
    service_class: batch
"""


class SecuredAgent(AgentProcess):
    """The hosts root, ann, bob and eve have certificates; the policy does not name eve."""

    def __init__(self, folder: Path, *arguments: str, name: str = "first") -> None:
        self.folder, self.log, self.policy = folder, folder / f"{name}.log", folder / "policy.yaml"
        if not self.policy.exists():
            make_certificates(folder, ["127.0.0.1"], ["root", "ann", "bob", "eve"])
            make_key_pair(folder / "audit.key")
            self.policy.write_text(POLICY)
        settings = {
            "security.tls_directory": folder / "agent",
            "security.policy_file": self.policy,
            "security.request_timeout_ms": 2000,
            "audit.file": self.log,
            "audit.signing_key_file": folder / "audit.key",
            "audit.interval_ms": 10,
            "store.capacity_bytes": 1 << 20,
            "store.block_bytes": 8192,
            "data.workers": 1,
        }
        super().__init__(*(f"--set={key}={value}" for key, value in settings.items()), *arguments)

    def client(self, host: str) -> closing[ControlClient]:
        return closing(ControlClient(self.control, 1000 * PATIENCE_S, self.folder / host))

    def connect(self, host: str, namespace: str = "", **settings: Any) -> host_driver.SyncDpu:
        config = host_driver.DriverConfig(
            tls_directory=self.folder / host, staging_bytes=1 << 20, queue_depth=4, **settings
        )
        named = host_driver.Namespace(name=namespace or host)
        return host_driver.connect_sync(self.control, namespace=named, config=config)

    def counters(self) -> Counter[str]:
        with self.client("root") as root:
            return Counter(dict(root.stats().device_counters))

    def records(self, **wanted: str) -> list[dict[str, Any]]:
        records = map(json.loads, self.log.read_text().split("\n")[:-1])
        return [each for each in records if wanted.items() <= each.items()]

    def await_record(self, **wanted: str) -> dict[str, Any]:
        wait_until(lambda: self.records(**wanted))
        return self.records(**wanted)[-1]

    def change_policy(self, text: str) -> dict[str, Any]:
        """Write the policy, and return the audit record of its reload."""
        before = len(self.records(action="ReloadPolicy"))
        self.policy.write_text(text)
        wait_until(lambda: len(self.records(action="ReloadPolicy")) > before)
        return self.records(action="ReloadPolicy")[-1]

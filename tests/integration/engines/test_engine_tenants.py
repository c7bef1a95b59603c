"""A real agent applies a tenant's entries to the namespace of the tenant's engine."""

from __future__ import annotations

from pathlib import Path

from host_driver import Namespace, connect_sync
from host_driver.integrations.naming import named_by_content, of_tenant
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

SECRET = b"SECRET" * 500


def engine(tenant: str) -> Namespace:
    return of_tenant(tenant, named_by_content("vllm", Namespace(model="meta-llama/Llama-3")))


def test_an_engine_encrypts_and_a_misspelt_entry_is_named(tmp_path: Path) -> None:
    (folder := tmp_path / "nvme").mkdir()
    options = (
        *KeyPlace(tmp_path).agent_options,
        *("--capacity=400KiB", "--block-bytes=4KiB", f"--nvme={folder}"),
        *("--nvme-capacity=16MiB", "--nvme-segment=2MiB"),
        f"--set=tenants.teem-b={{pipeline: {AES}}}",
        f"--set=tenants.team-a={{share: 0.5, pipeline: {AES}}}",
    )
    with (
        AgentProcess(*options) as agent,
        connect_sync(agent.control, namespace=engine("team-a")) as dpu,
    ):
        assert dpu.store(keys_of(1, 2), [SECRET] * 2, persistent=True).ok.all()
        wait_until(lambda: "tenant_unmatched" in dpu.stats().conditions)
        cause = dpu.stats().conditions["tenant_unmatched"]
    assert cause.startswith("no session has matched 'teem-b' under tenants (")
    assert not any(SECRET[:24] in path.read_bytes() for path in folder.iterdir())

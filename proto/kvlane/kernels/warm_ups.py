"""The sets of kernels that each part of kvlane needs, by their names in the catalogue."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

DRIVER = "driver"
AGENT = "agent"
TIERS = "tiers"
TENANTS = "tenants"
EVENTS = "events"
CLUSTER = "cluster"
PSP = "psp"
EMULATED_NIC = "nic-udp"
HARDWARE = "nic-hardware"
TCP = "nic-tcp"
PYVERBS = "pyverbs"
NVME = "nvme"
NVME_RDMA = "nvme-rdma"
IBVERBS = "ibverbs"
SANITIZER = "sanitizer"
ENGINES = "engines"
OFFLOAD = "offload"
CODEC = "codec"
ENCRYPTION = "encryption"
FABRIC = "fabric"
PLAN = "plan"
VIRTUAL_REPLAY = "virtual-replay"


def device_sets(verbs: str, options: Mapping[str, object]) -> list[str]:
    """Return the kernel sets that a NIC needs."""
    if verbs == "tcp":
        return [TCP]
    if verbs == "shm" or options.get("link") == "pcie":
        return ["nic-shm"]
    return [EMULATED_NIC if verbs == "emulator" else HARDWARE]


def policy_sets(policies: Iterable[str]) -> list[str]:
    """Return the kernel sets of eviction policies."""
    return [f"policy-{name}" for name in policies]


def agent_sets(policies: Iterable[str], *, colder: bool) -> list[str]:
    """Return an agent's kernel sets without the NIC's. ``colder`` means it has lower tiers."""
    return [AGENT, *policy_sets(policies), *([TIERS] if colder else [])]

"""The fixtures ``kvlane_agent``, ``kvlane_cluster``, ``kvlane_nvmeof`` and ``dpu``."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import urlencode

from dpu_agent.config.nvmeof import DEFAULT_NQN
from emulator.link.pcap import bounded_target
from host_driver import DriverConfig, SyncDpu, connect_sync
from host_driver.emulated import (
    SCHEME,
    AgentHandle,
    EmulatedAgent,
    EmulatedOptions,
    compile_ahead,
    emulate_arguments,
    parse_emulated,
)
from host_driver.regions.block_kernels import warm_up
from host_driver.short_names import NIC_SECTION
from kvlane.kernels.jit.folder import child_environment
from kvlane.kernels.warm_ups import CLUSTER, DRIVER
from kvlane.transport.verbs.backends import open_device
from kvlane_tools.cluster.local import LocalCluster
from kvlane_tools.testing.workspace import (
    CAPTURE_PACKETS,
    SHOWN_BYTES,
    FixtureWorkspace,
    end_of,
    require_count,
)

if TYPE_CHECKING:
    from kvlane_tools.nvme_host import NvmeHost

_PCAP = f"{NIC_SECTION}.pcap="


class _AgentSetup:
    """The settings of a test's agents, by the names of a target ``emulated:``."""

    def __init__(self, workspace: FixtureWorkspace, options: Mapping[str, Any]) -> None:
        values = dict(options) if "data.workers" in options else {"workers": 1, **options}
        self._workspace = workspace
        self._packets = values.pop("capture_packets", CAPTURE_PACKETS)
        require_count("capture_packets", self._packets)
        self.options = parse_emulated(f"{SCHEME}?{urlencode(values)}")

    def with_capture(self, name: str) -> tuple[EmulatedOptions, Path | None]:
        """Return one agent's options and capture. A capture would allow only one worker."""
        options = self.options
        has_own = any(text.startswith(_PCAP) for text in options.settings)
        if has_own or not self._packets or options.link == "pcie" or options.workers != 1:
            return options, None
        path = self._workspace.new_path(f"{name}.pcapng")
        setting = _PCAP + json.dumps(bounded_target(path, self._packets), ensure_ascii=False)
        return replace(options, settings=(*options.settings, setting)), path

    def launch(self, arguments: list[str], log: IO[bytes]) -> AgentHandle:
        return self._workspace.launcher.launch(arguments, log, child_environment())

    def connect(self, target: str, config: DriverConfig | None = None, **arguments: Any) -> SyncDpu:
        config = config or DriverConfig()
        if self.options.link == "pcie":
            config = replace(config, device_options={"link": "pcie", **config.device_options})
        elif switch := self.options.switch:
            config = replace(config, device_options={"switch": switch, **config.device_options})
        return self._workspace.undo.enter_context(connect_sync(target, config=config, **arguments))


@contextmanager
def _loading_driver(link: str) -> Iterator[None]:
    """Load the driver's kernels in a thread, while this one waits for an agent."""

    def load() -> None:
        warm_up()
        open_device("emulator", {"link": link}).close()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(load)  # a failure here comes again, with its reason, in ``connect``
        yield


class AgentUnderTest(EmulatedAgent):
    """An agent that ends with the test."""

    def __init__(self, workspace: FixtureWorkspace, **options: object) -> None:
        self._setup = _AgentSetup(workspace, options)
        chosen, self.capture = self._setup.with_capture("agent")
        compile_ahead(chosen, [DRIVER])
        with _loading_driver(chosen.link):
            super().__init__(chosen, spawn=self._setup.launch)
        workspace.undo.enter_context(closing(self))
        workspace.undo.callback(self.kill)
        workspace.logs.append(lambda: {f"log of the agent {self.control}": self.log(SHOWN_BYTES)})

    def connect(self, **arguments: Any) -> SyncDpu:
        """Open a connection that ends with the test; arguments are those of ``connect_sync``."""
        return self._setup.connect(self.control, **arguments)


class NvmeTargetUnderTest(AgentUnderTest):
    """An agent with an NVMe over Fabrics target; ``tcp`` and ``rdma`` are its addresses."""

    def __init__(self, workspace: FixtureWorkspace, **options: object) -> None:
        defaults = {"nvmeof.listen": "tcp://127.0.0.1:0,rdma://127.0.0.1:0"}
        super().__init__(workspace, **{**defaults, **options})
        self.nqn = str(options.get("nvmeof.nqn", DEFAULT_NQN))
        by_transport = {address.partition(":")[0]: address for address in self.nvmeof}
        self.tcp, self.rdma = by_transport.get("tcp", ""), by_transport.get("rdma", "")
        self._undo = workspace.undo

    def host(self, address: str = "", **arguments: Any) -> NvmeHost:
        """Connect an ``NvmeHost`` that ends with the test, by default to the first address."""
        from kvlane_tools.nvme_host import NvmeHost

        if switch := self._setup.options.switch:
            arguments["device_options"] = {
                "switch": switch,
                **(arguments.get("device_options") or {}),
            }
        host = NvmeHost(address or self.nvmeof[0], **{"nqn": self.nqn, **arguments})
        return self._undo.enter_context(host)


class ClusterUnderTest(LocalCluster):
    """``n`` agents that know each other, and end with the test."""

    def __init__(self, workspace: FixtureWorkspace, n: int, **options: object) -> None:
        require_count("kvlane_cluster", n, 1)
        self._setup = setup = _AgentSetup(workspace, {"cluster.network": "local", **options})
        compile_ahead(setup.options, [CLUSTER, DRIVER])
        super().__init__(
            *emulate_arguments(setup.options), parent_folder=workspace.folder, spawn=setup.launch
        )
        workspace.undo.callback(self.close)
        workspace.logs.append(self._logs)
        members = [setup.with_capture(f"agent{index}") for index in range(n)]
        self.captures = [path for _, path in members if path]
        self.add_together([*emulate_arguments(chosen)] for chosen, _ in members)
        self.settle()

    def connect(self, index: int = 0, **arguments: Any) -> SyncDpu:
        """Open a connection to ``agents[index]`` that ends with the test."""
        return self._setup.connect(self.agents[index].control, **arguments)

    def _logs(self) -> dict[str, str]:
        return {f"log of agent {n}": end_of(agent.log) for n, agent in enumerate(self.agents)}

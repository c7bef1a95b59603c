"""Emulated agents as child processes that form one cluster."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from dpu_agent.security.cluster_key_file import add_key
from host_driver.cluster import ClusterClient
from host_driver.emulated import LaunchedAgent, Spawn, compile_ahead, spawn_program
from kvlane.errors import DeadlineError
from kvlane.kernels.warm_ups import CLUSTER, DRIVER, agent_sets, device_sets
from kvlane_tools.ports import reserved_port

_PATIENCE_S = 90.0
_LOOK_EVERY_S = 0.05
_SEEDS = 2


def is_settled(figures: list[dict[str, float]]) -> bool:
    """Return whether these members know each other and serve, and all blocks are listed."""
    states = {(e["alive_members"], e["suspect_members"], e["lag_seconds"]) for e in figures}
    wanted = sum(each["held_blocks"] * each["directory_replicas"] for each in figures)
    listed = sum(each["directory_entries"] for each in figures)
    serve = not any(e.get("withholding") or e.get("filling_directory") for e in figures)
    return states == {(len(figures), 0, 0)} and listed == wanted and serve


def wait_for_figures(
    read: Callable[[], list[dict[str, float]]], holds: Callable[[list[dict[str, float]]], bool]
) -> None:
    """Read the members' figures until a condition holds, or raise ``DeadlineError``."""
    deadline_s = time.monotonic() + _PATIENCE_S
    while not holds(figures := read()):
        if time.monotonic() > deadline_s:
            raise DeadlineError(f"the cluster has not settled; its figures: {figures}")
        time.sleep(_LOOK_EVERY_S)


class LocalAgent:
    """One member's process and addresses."""

    def __init__(self, arguments: Iterable[str], spawn: Spawn, log: Path) -> None:
        self._launched = LaunchedAgent(arguments, spawn, log)
        self.process = self._launched.process
        self.log = log
        self.control = ""
        self.address = ""
        """Its name in the cluster."""
        self.metrics = ""
        self.nvmeof: Sequence[str] = ()

    def wait_ready(self) -> None:
        """Wait until it serves, and note its addresses."""
        (launched := self._launched).wait_ready()
        self.control, self.address = launched.control, launched.cluster
        self.metrics, self.nvmeof = launched.metrics, launched.nvmeof

    def figures(self) -> dict[str, float]:
        """The figures of ``kvlane cluster status``."""
        return dict(ClusterClient(self.control, int(1000 * _PATIENCE_S)).view().figures)

    def kill(self) -> None:
        """End it as a crash would."""
        self._launched.kill()
        self._launched.close()


class LocalCluster:
    """``options`` are those of ``kvlane emulate``. The agents end with ``close``, or with us."""

    def __init__(
        self, *options: str, parent_folder: Path | None = None, spawn: Spawn = spawn_program
    ) -> None:
        compile_ahead(
            None,
            [CLUSTER, DRIVER, *agent_sets(["lru"], colder=False), *device_sets("emulator", {})],
        )
        self._options = options
        self._spawn = spawn
        self._ports = ExitStack()
        self._folder = tempfile.TemporaryDirectory(prefix="kvlane-cluster-", dir=parent_folder)
        self.key_file = Path(self._folder.name, "keys")
        add_key(self.key_file)
        self.agents: list[LocalAgent] = []

    def running(self) -> list[LocalAgent]:
        """The agents whose process is there."""
        return [agent for agent in self.agents if agent.process.poll() is None]

    def add(self, *options: str, host: str = "127.0.0.1", prefix: Sequence[str] = ()) -> LocalAgent:
        """Start an agent on an address of this machine, behind a command such as ``nsenter``."""
        agent = self._launch(options, host, prefix)
        agent.wait_ready()
        return agent

    def add_together(self, options_of_each: Iterable[Sequence[str]]) -> list[LocalAgent]:
        """Start several agents at the same time, and introduce them to each other."""
        agents = [self._launch(options, "127.0.0.1", ()) for options in options_of_each]
        for agent in agents:
            agent.wait_ready()
        for index, agent in enumerate(agents[1:], 1):
            ClusterClient(agent.control).join(each.address for each in agents[:index])
        return agents

    def _launch(self, options: Sequence[str], host: str, prefix: Sequence[str]) -> LocalAgent:
        seeds = [agent.address for agent in self.running() if agent.address][:_SEEDS]
        port = self._ports.enter_context(reserved_port())  # so that an agent can restart there
        cluster = {"listen": f"{host}:{port}", "seeds": seeds, "key_file": str(self.key_file)}
        command = [f"--listen={host}:0", f"--data-listen={host}:0", "--workers=1"]
        command += [f"--set=cluster.{name}={json.dumps(value)}" for name, value in cluster.items()]
        log = self.key_file.with_name(f"agent-{len(self.agents)}.log")
        spawn = partial(spawn_program, prefix=prefix) if prefix else self._spawn
        agent = LocalAgent([*command, "--ready-json", *self._options, *options], spawn, log)
        self.agents.append(agent)
        return agent

    def wait_for(self, holds: Callable[[list[dict[str, float]]], bool]) -> None:
        """Wait until a condition holds for the figures of all running agents."""
        wait_for_figures(lambda: [agent.figures() for agent in self.running()], holds)

    def settle(self) -> None:
        """Wait until all running agents know each other and serve, and all blocks are listed."""
        self.wait_for(is_settled)

    def close(self) -> None:
        """Kill all agents."""
        for agent in self.agents:
            agent.kill()
        self._ports.close()
        self._folder.cleanup()

"""Emulated agents as child processes that form one cluster."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from host_driver.cluster import ClusterClient
from host_driver.emulated import AgentHandle, agent_environment, compile_ahead
from kvlane.errors import AgentUnreachableError, DeadlineError
from kvlane.settings.key_file import add_key
from kvlane.system.interpreter import module_arguments
from kvlane.system.ports import reserved_port
from kvlane.warm_ups import CLUSTER, DRIVER, agent_sets, device_sets

_PATIENCE_S = 90.0
_LOOK_EVERY_S = 0.05
_SEEDS = 2


@dataclass(eq=False)
class LocalAgent:
    """One agent's process and addresses."""

    process: AgentHandle
    log: Path
    control: str = ""
    address: str = ""
    """Its name in the cluster."""
    metrics: str = ""
    nvmeof: Sequence[str] = ()

    def figures(self) -> dict[str, float]:
        """The figures of ``kvlane cluster status``."""
        return dict(ClusterClient(self.control, int(1000 * _PATIENCE_S)).view().figures)

    def kill(self) -> None:
        """End it as a crash would."""
        self.process.kill()
        self.process.wait()
        for pipe in filter(None, (self.process.stdin, self.process.stdout)):
            pipe.close()


def _read_addresses(agent: LocalAgent) -> None:
    assert agent.process.stdout is not None
    if not (line := agent.process.stdout.readline()):
        raise AgentUnreachableError(f"an agent has not started: {agent.log.read_text()[-2000:]}")
    ready = json.loads(line)
    agent.control, agent.address = ready["control"], ready["cluster"]
    agent.metrics = ready.get("metrics", "")
    agent.nvmeof = ready.get("nvmeof", "").replace(",", " ").split()


class LocalCluster:
    """``options`` are those of ``kvlane emulate``. The agents end with ``close``, or with us."""

    def __init__(self, *options: str, parent_folder: Path | None = None) -> None:
        compile_ahead(
            None,
            [CLUSTER, DRIVER, *agent_sets(["lru"], colder=False), *device_sets("emulator", {})],
        )
        self._options = options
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
        _read_addresses(agent)
        return agent

    def add_together(self, options_of_each: Iterable[Sequence[str]]) -> list[LocalAgent]:
        """Start several agents at the same time, and introduce them to each other."""
        agents = [self._launch(options, "127.0.0.1", ()) for options in options_of_each]
        for agent in agents:
            _read_addresses(agent)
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
        with log.open("wb") as errors:
            command += ["--ready-json", "--exit-on-stdin-eof", *self._options, *options]
            process = self._spawn(command, errors, prefix)
        self.agents.append(agent := LocalAgent(process, log))
        return agent

    def _spawn(self, arguments: list[str], log: IO[bytes], prefix: Sequence[str]) -> AgentHandle:
        return subprocess.Popen(
            [*prefix, sys.executable, *module_arguments("emulator"), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            env=agent_environment(),
        )

    def wait_for(self, holds: Callable[[list[dict[str, float]]], bool]) -> None:
        """Wait until a condition holds for the figures of all running agents."""
        deadline_s = time.monotonic() + _PATIENCE_S
        while not holds(figures := [agent.figures() for agent in self.running()]):
            if time.monotonic() > deadline_s:
                raise DeadlineError(f"the cluster has not settled; its figures: {figures}")
            time.sleep(_LOOK_EVERY_S)

    def settle(self) -> None:
        """Wait until all running agents know each other and serve, and all blocks are listed."""

        def is_settled(figures: list[dict[str, float]]) -> bool:
            states = {(e["alive_members"], e["suspect_members"], e["lag_seconds"]) for e in figures}
            wanted = sum(each["held_blocks"] * each["directory_replicas"] for each in figures)
            listed = sum(each["directory_entries"] for each in figures)
            serve = not any(each.get("withholding") for each in figures)
            return states == {(len(figures), 0, 0)} and listed == wanted and serve

        self.wait_for(is_settled)

    def close(self) -> None:
        """Kill all agents."""
        for agent in self.agents:
            agent.kill()
        self._ports.close()
        self._folder.cleanup()

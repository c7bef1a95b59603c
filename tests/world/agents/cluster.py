"""The machines of a story, which operators and faults start, stop and replace."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random

from kvlane.errors import KvlaneError
from tests.world.agents.agent import SimulatedAgent, Site
from tests.world.agents.disk import Disk
from tests.world.agents.hosts import Hosts
from tests.world.agents.loop import MachineClock

_LOG_ID_BYTES = 16


def host_of(number: int) -> str:
    """Return the address of a machine."""
    return f"10.0.0.{number + 1}"


@dataclass(eq=False)
class Machine:
    """One DPU, whose agent may be down."""

    host: str
    clock: MachineClock
    disk: Disk
    backups: Path
    agent: SimulatedAgent
    restores_at_start: bool = False
    """True for new files with ``backup.restore_from``, until their restore has ended."""


class Cluster:
    """Starts and ends machines."""

    def __init__(self, site: Site, hosts: Hosts, folder: Path) -> None:
        self.site, self._hosts, self._folder, self._rng = site, hosts, folder, hosts.rng
        self.machines: list[Machine] = []
        self.runs: list[SimulatedAgent] = []
        """Every agent that was ever started."""
        self.former_disks: list[Disk] = []
        """Those that were destroyed or dropped, or that a snapshot has replaced."""
        self.forgotten: set[int] = set()
        """The files that the operator has written off. A snapshot of them must withhold."""
        self.damaged: set[bytes] = set()
        """The blocks that were damaged on some disk."""
        self.damaged_alone: set[bytes] = set()
        """Those that only one disk had at that time."""
        self.cloned: set[bytes] = set()
        """The log ids of the disks that two machines have had at once."""
        self._hosts_made, self._folders_made = itertools.count(), itertools.count()

    def running(self) -> list[SimulatedAgent]:
        """Return the agents that have started, and were not killed."""
        agents = (each.agent for each in self.machines)
        return [each for each in agents if each.has_started and each.loop.is_alive]

    def serving(self) -> list[SimulatedAgent]:
        """Return the agents that take hosts' calls."""
        return [each for each in self.running() if each.serves]

    def choose_agent(self) -> SimulatedAgent | None:
        """Return any agent that takes calls."""
        return self._rng.choice(serving) if (serving := self.serving()) else None

    def new_folder(self) -> Path:
        """Return a path that does not exist yet."""
        return self._folder / str(next(self._folders_made))

    def new_disk(self) -> Disk:
        """Return an empty disk."""
        (folder := self.new_folder()).mkdir()
        return Disk(folder, self._rng.randbytes(_LOG_ID_BYTES))

    def add(self, disk: Disk | None = None) -> Machine:
        """Start a further machine."""
        host, disk = host_of(next(self._hosts_made)), disk or self.new_disk()
        clock, backups = MachineClock(self.site.network, self._rng), self.new_folder()
        backups.mkdir()
        machine = Machine(host, clock, disk, backups, self._new_agent(host, disk, clock))
        self.machines.append(machine)
        self._begin(machine)
        return machine

    def restart(self, machine: Machine) -> None:
        """Kill a machine's agent, if it runs, and start another."""
        machine.agent.kill()
        machine.agent = self._new_agent(machine.host, machine.disk, machine.clock)
        self._begin(machine)

    def replace_disk(self, machine: Machine, disk: Disk) -> None:
        """Take a machine's power, and give it another disk."""
        machine.agent.kill(loses_power=True)
        self.former_disks.append(machine.disk)
        machine.disk = disk

    async def drop_blocks(self, agent: SimulatedAgent) -> None:
        """Run ``kvlane cluster drop``, by which the operator gives up a disk."""
        disk = next(each.disk for each in self.machines if each.agent is agent)
        self.former_disks.append(disk.copied_to(self.new_folder()))
        await self._hosts.operate(agent, agent.member.deletions.admit(drops=True))

    async def stop(self, agent: SimulatedAgent) -> None:
        """Stop an agent in order."""
        if agent.has_started:
            with suppress(KvlaneError):
                await self._hosts.operate(agent, agent.stop())
        agent.kill()

    def count_synced(self, key: bytes, content: bytes) -> int:
        """Count the disks that have a block, or had it when they were lost."""
        disks = [*(each.disk for each in self.machines), *self.former_disks]
        saved = [disk.blocks[key] for disk in disks if key in disk.blocks]
        return sum(each.content == content or not each.is_sound for each in saved)

    def _new_agent(self, host: str, disk: Disk, clock: MachineClock) -> SimulatedAgent:
        self.runs.append(SimulatedAgent(self.site, host, disk, clock, Random(self._rng.random())))
        return self.runs[-1]

    def _begin(self, machine: Machine) -> None:
        agent = machine.agent

        async def start() -> None:
            agent.open()
            if machine.restores_at_start:
                await agent.restore(machine.backups)
                machine.restores_at_start = False
            await agent.join()

        def end(started: asyncio.Task[None]) -> None:
            if not started.cancelled() and (error := started.exception()) is not None:
                self._hosts.tell(f"{machine.host} does not start: {error!r}")
                if not isinstance(error, KvlaneError):
                    agent.loop.errors.append(f"the start has failed: {error!r}")
                agent.kill()

        agent.loop.create_task(start()).add_done_callback(end)

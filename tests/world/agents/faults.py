"""The faults of a story, and the operator's commands."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.errors import ConfigError, KvlaneError
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.cluster import Cluster, Machine
from tests.world.agents.disk import Disk
from tests.world.agents.etcd import SETTINGS_KEY
from tests.world.agents.history import Call
from tests.world.agents.hosts import SECRET, Hosts
from tests.world.agents.sockets import PORT

Fault = Callable[[Machine], Awaitable[None]]
_MOST_MACHINES = 6
_FAR_OFF_MS = 3 * 86_400_000


class Faults:
    """Fewer disks lose data than there are copies. A fault ends by itself, or with the story."""

    def __init__(self, cluster: Cluster, hosts: Hosts, on_destroyed: Callable[[], None]) -> None:
        self._cluster, self._hosts, self._on_destroyed = cluster, hosts, on_destroyed
        self._site, self._rng, self._tell = cluster.site, hosts.rng, hosts.tell
        self._losses_left = hosts.copies - 1
        self.on_return: Callable[[Machine], object] = lambda _machine: None
        """Is called at the moment at which a machine may have the most outdated data."""
        self._weights = self._all_kinds()

    def choose(self) -> Fault:
        """Return a random kind of fault."""
        return self._rng.choices(list(self._weights), list(self._weights.values()))[0]

    def narrow(self, count: int) -> None:
        """Keep only so many random kinds, with equal weights, so that rare ones meet each other."""
        kinds = [*self._weights, self._break_link]
        self._weights = dict.fromkeys(self._rng.sample(kinds, min(count, len(kinds))), 1)

    def _all_kinds(self) -> dict[Fault, int]:
        weights: dict[Fault, int] = {
            self._kill: 4,
            self._stop: 2,
            self._kill_all: 1,
            self._pause: 5,
            self._cut: 4,
            self._spoil_network: 1,
            self._skew_clock: 1,
            self._fill_disk: 1,
            self._lose_disk: 2,
            self._damage_disk: 2,
            self._roll_back: 2,
            self._destroy_keys: 1,
            self._restore: 1,
            self._scale: 2,
        }
        if self._site.config.cluster.etcd:
            weights |= {self._lose_etcd: 2, self._restore_etcd: 1, self._change_settings: 1}
        return weights

    async def _wait(self, most_s: float = 15) -> None:
        await asyncio.sleep(self._rng.uniform(0, most_s))

    def _start_again(self, machine: Machine) -> None:
        if not machine.agent.loop.is_alive and machine in self._cluster.machines:
            self._tell(f"{machine.host} starts")
            self._cluster.restart(machine)
            self.on_return(machine)

    def _may_lose(self) -> bool:
        self._losses_left -= 1
        return self._losses_left >= 0

    # Processes

    async def _kill(self, machine: Machine) -> None:
        loses_power = self._rng.random() < 0.4
        self._tell(f"{machine.host} {'loses power' if loses_power else 'is killed'}")
        machine.agent.kill(loses_power=loses_power)
        await self._wait()
        self._start_again(machine)

    async def _stop(self, machine: Machine) -> None:
        self._tell(f"{machine.host} stops")
        await self._cluster.stop(machine.agent)
        await self._wait()
        self._start_again(machine)

    async def _kill_all(self, _machine: Machine) -> None:
        await asyncio.gather(*map(self._kill, self._cluster.machines))

    async def _pause(self, machine: Machine) -> None:
        self._tell(f"{machine.host} is paused")
        (loop := machine.agent.loop).pause()
        await self._wait()
        self._tell(f"{machine.host} goes on")
        self.on_return(machine)
        loop.resume()

    # Network and clocks

    async def _cut(self, machine: Machine) -> None:
        hosts, network = [each.host for each in self._cluster.machines], self._site.network
        some = frozenset(self._rng.sample(hosts, self._rng.randint(1, len(hosts) - 1)))
        rest, ways = frozenset(hosts) - some, self._rng.randint(1, 2)
        network.cuts += (cuts := [(some, rest), (rest, some)][:ways])
        network.rejects = self._rng.random() < 0.5
        how = "rejected" if network.rejects else "cut off"
        self._tell(f"{sorted(some)} are {how} in {ways} of 2 directions")
        await self._wait(20)
        self.on_return(machine)
        await self._wait(1)
        for cut in cuts:
            network.cuts.remove(cut)
        self._tell(f"{sorted(some)} are connected")

    async def _break_link(self, machine: Machine) -> None:
        """Both ends count as alive, since the others answer for them."""
        other = self._rng.choice([each for each in self._cluster.machines if each is not machine])
        cuts = self._site.network.cuts
        cuts.append(cut := (frozenset([machine.host]), frozenset([other.host])))
        self._tell(f"{machine.host} cannot reach {other.host}")
        await self._wait(45)
        cuts.remove(cut)
        self._tell(f"{machine.host} reaches {other.host} again")

    async def _spoil_network(self, _machine: Machine) -> None:
        network, jitter_ms = self._site.network, self._rng.choice((1, 30, 200))
        network.loss, network.duplication = self._rng.choice((0.05, 0.3)), 0.1
        network.jitter_ns = jitter_ms * MS
        self._tell(f"the network loses {network.loss:.0%}, with {jitter_ms} ms of jitter")
        await self._wait()
        network.loss, network.duplication, network.jitter_ns = 0, 0, MS // 2

    async def _skew_clock(self, machine: Machine) -> None:
        step_ms = self._rng.choice((-1, 1)) * self._rng.choice((10_000, _FAR_OFF_MS))
        self._tell(f"the clock of {machine.host} jumps by {step_ms} ms")
        machine.clock.skew_ms += step_ms
        await self._wait()
        machine.clock.skew_ms -= step_ms
        self._tell(f"the clock of {machine.host} is set back")

    # Disks

    async def _fill_disk(self, machine: Machine) -> None:
        self._tell(f"the disk of {machine.host} is full")
        (disk := machine.disk).is_full = True
        await self._wait()
        disk.is_full = False

    async def _lose_disk(self, machine: Machine) -> None:
        """The machine is replaced, perhaps from its backup, and may be forgotten at once."""
        if not self._may_lose():
            return
        restores = await self._back_up(machine) and self._rng.random() < 0.7
        await self._wait(8)
        self._tell(f"{machine.host} loses its disk{', and has a backup' * restores}")
        self._cluster.replace_disk(machine, self._cluster.new_disk())
        machine.restores_at_start = restores
        await self._wait()
        if self._rng.random() < 0.5 and (other := self._cluster.choose_agent()):
            await self.forget(other, f"{machine.host}:{PORT}")
        self._start_again(machine)

    async def forget(self, agent: SimulatedAgent, address: str) -> None:
        """Have an agent write a member off."""
        with suppress(KvlaneError):
            await self._hosts.operate(agent, agent.forget(address))
            farewell = agent.member.node.roster.members[address].member
            self._cluster.forgotten.add(farewell.forgotten_files)
            self._tell(f"{agent.loop.host} has forgotten {address}")

    async def _damage_disk(self, machine: Machine) -> None:
        """Half of the blocks are damaged. Reads find that, or the scrub at the end."""
        if not self._may_lose():
            return
        self._tell(f"the disk of {machine.host} is damaged")
        for key, saved in machine.disk.blocks.items():
            if self._rng.random() < 0.5:
                machine.disk.blocks[key] = saved._replace(content=bytes(len(saved.content)))
                self._cluster.damaged.add(key)
                if sum(key in each.disk.blocks for each in self._cluster.machines) == 1:
                    self._cluster.damaged_alone.add(key)
        if machine.agent.serves:  # or else memory would hide the damage
            own, keys = machine.agent.parts.blocks, key_rows(list(machine.disk.blocks))
            machine.agent.loop.call_soon(own.demote, keys)

    async def _roll_back(self, machine: Machine) -> None:
        """A snapshot takes the place of its disk, or starts beside it on a further machine."""
        snapshot: Disk = machine.disk.copied_to(self._cluster.new_folder())
        self._tell(f"{machine.host} gets a snapshot")
        await self._wait()
        if not self._may_lose():
            return
        if self._rng.random() < 0.7:
            self._tell(f"{machine.host} goes back to its snapshot")
            self._cluster.replace_disk(machine, snapshot)
            self._start_again(machine)
            return
        clone = self._cluster.add(snapshot)
        self._cluster.cloned.add(snapshot.log_id)
        self._tell(f"{clone.host} starts from the snapshot of {machine.host}")
        await self._wait()
        if clone not in self._cluster.machines:  # it has left meanwhile
            return
        self._tell(f"{clone.host} is removed")
        clone.agent.kill()
        self._cluster.machines.remove(clone)
        self._cluster.former_disks.append(snapshot)

    # The operator

    async def _destroy_keys(self, _machine: Machine) -> None:
        with suppress(ConfigError):  # it has none yet
            KeyDirectory(self._site.config.offload).destroy(SECRET)
            self._tell("the keys are destroyed")
            self._on_destroyed()

    async def _back_up(self, machine: Machine) -> bool:
        if not (agent := machine.agent).serves:
            return False
        try:
            await self._hosts.operate(agent, agent.back_up(machine.backups))
        except KvlaneError:
            return False
        self._tell(f"{machine.host} has made a backup")
        return True

    async def _restore(self, machine: Machine) -> None:
        if not await self._back_up(machine):
            return
        await self._wait()
        if agent := self._cluster.choose_agent():
            self._hosts.restores.append(call := Call(self._hosts.now))
            self._tell(f"{agent.loop.host} restores the backup of {machine.host}")
            with suppress(KvlaneError):
                is_odd = len(self._hosts.restores) % 2 == 1
                restoring = agent.restore(machine.backups, overwritten_values=is_odd)
                await self._hosts.operate(agent, restoring)
            call.end = self._hosts.now

    async def _scale(self, machine: Machine) -> None:
        """A member joins. Then another leaves, if it can hand everything over."""
        cluster, agent = self._cluster, machine.agent
        if len(cluster.machines) < _MOST_MACHINES:
            self._tell(f"{cluster.add().host} joins")
        await self._wait(5)
        if machine not in cluster.machines[1:] or not agent.serves:  # one seed stays
            return
        self._tell(f"{machine.host} drains")
        with suppress(KvlaneError):
            if await self._hosts.operate(agent, agent.leave()):
                self._tell(f"{machine.host} has left")
                cluster.machines.remove(machine)
                cluster.former_disks.append(machine.disk)
                await cluster.stop(agent)

    # etcd

    async def _lose_etcd(self, machine: Machine) -> None:
        everyone = {each.host for each in self._cluster.machines}
        hosts = self._rng.choice(({machine.host}, everyone))
        self._tell(f"etcd is away for {sorted(hosts)}")
        self._site.etcd.unreachable_from |= hosts
        await self._wait()
        self._site.etcd.unreachable_from -= hosts

    async def _restore_etcd(self, _machine: Machine) -> None:
        etcd = self._site.etcd
        snapshot = dict(etcd.keys), etcd.revision
        await self._wait()
        self._tell("etcd goes back to a snapshot")
        etcd.keys, etcd.revision = snapshot
        self._hosts.has_agreement = False
        self._hosts.has_lost_claims = True

    async def _change_settings(self, _machine: Machine) -> None:
        document = self._rng.choice(
            (b"{key_epoch: 1}", b"{directory_replicas: 1}", b"{copies: no}", None)
        )
        self._tell(f"etcd's settings become {document!r}")
        self._site.etcd.put(SETTINGS_KEY, document)

"""Real agents beside a plain dictionary of what they have acknowledged.

A ``Story`` plays seeded steps through the public API, and checks these claims:

- A block is right or missing, also for a custom step.
- An acknowledged persistent block is there, unless its data key is destroyed.
- Any acknowledged block is there at the first read while its member runs, however many hosts read,
  until a flood of cache turns that member's files over, or a clear evicts it.
- A block whose deletion was confirmed stays deleted.
- No file and no backup holds plain bytes of a tenant that encrypts.
- All that holds over two lost directories, over damage to all files of one, and over the loss of
  all after a backup.
- With two copies it holds over the loss of a machine.
- It holds although each start has other quotas, and a quota counts the blocks in the files.

``chat_model`` adds the claims of conversations, ``coded_model`` those of lossy blocks,
``nvme_model`` those of NVMe values, and ``flood_model`` those of a full tier.
``race_model`` adds those of two writers, ``customer_model`` those of customers, and
``flow_model`` those of lost connections. ``order_model`` adds those of late STOREs.
``age_model`` adds those of ``max_age_s``.
``owner_model`` adds those of clears by name.
``engine_model`` adds those of an engine's own cache, and ``load_model`` those of its loads.
A new step is a method of ``Story``, with its name in ``CALLS`` or ``UPHEAVALS``.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from random import Random

import numpy as np

import host_driver
from dpu_agent.backup.repository import Repository
from dpu_agent.backup.targets import FolderTarget
from host_driver import DriverConfig, KeyStatus, Namespace, SyncDpu
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from kvlane.capsule import HEARTBEAT_KEY
from kvlane.control.v1.bench_pb2 import BENCH_MOVE_TO_SSD
from kvlane.errors import StorageError
from kvlane_tools.cluster.local import LocalAgent
from tests.support.agent.customers import NAMESPACE
from tests.support.backup.backups import run
from tests.support.cluster.clusters import await_repair, shared
from tests.support.forks import QuickCluster
from tests.support.model.age_model import AGED_NAMESPACE, AGED_TENANT, AgeSteps
from tests.support.model.chat_model import CHAT_CALLS, SECRET_TOKENS, VERSIONS, ChatSteps
from tests.support.model.coded_model import CODED_CALLS, CODED_TENANT, LAYOUT, CodedSteps
from tests.support.model.customer_model import SHOP_TENANT, CustomerSteps
from tests.support.model.engine_model import EngineSteps
from tests.support.model.flood_model import SECRET, TIER_BYTES, FloodSteps
from tests.support.model.flow_model import FlowSteps
from tests.support.model.load_model import LoadSteps
from tests.support.model.nvme_model import NVME_CALLS, NVME_OPTIONS, NvmeSteps
from tests.support.model.order_model import OrderSteps
from tests.support.model.owner_model import OwnerSteps
from tests.support.model.race_model import RACE_CALLS, RaceSteps
from tests.support.offload import trial_steps
from tests.support.offload.codec_tables import tables_in, tables_of
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

SLOTS, SLOT_BYTES, KEYS_OF_A_HOST, MOST_MEMBERS = 32, 8192, 40, 3
CALLS = ("store", "store_persistent", "store_persistent", "store_again", "retrieve", "retrieve")
CALLS += ("delete", "read_together")
RARE_CALLS = ("undo_deletion",)
UPHEAVALS = ("kill", "stop", "cut_power", "join", "drain", "rotate_keys", "destroy_keys")
UPHEAVALS += ("lose_directories", "lose_files", "lose_machine", "leave", "damage_files")
UPHEAVALS += ("fill_with_persistent", "serve_customers", "lose_connections")
UPHEAVALS += ("delete_behind_stores",)
UPHEAVALS += ("outlive_blocks",)
UPHEAVALS += ("retire_model",)
CALLS_BETWEEN, DIRECTORIES = 40, 4
_READS = 3
"""A read may miss a block that is being moved, or that another member sends too late."""


@dataclass(frozen=True)
class Host:
    """One way of using the agents. ``tenant`` names the data keys, if its blocks are encrypted."""

    namespace: str
    pipeline: str = ""
    tenant: str = ""


HOSTS = (
    Host("plain"),
    Host("packed", "zstd,crc32c"),
    Host("team-a/vllm Qwen/Qwen3-8B rank 0", tenant="team-a"),  # the agents' settings encrypt
    Host("team-b", f"flip@1,{AES}", "team-b"),
)
TRANSPORTS = ("tcp", "udp", "shm")
"""Hosts take them in turn, and a member prefers another one after each start."""
TENANTS = {"team-a": {"pipeline": AES}, "coded": CODED_TENANT, "values": {"pipeline": AES}}
TENANTS |= {"aged": AGED_TENANT}
LIMITED = ("plain", "packed", "team-a", HOSTS[2].namespace, "team-b", "coded", "values")
"""Each start gives some of these a limit of stored bytes, which no story reaches."""
CODED = Host("coded", f"fast,{AES}")


@dataclass(eq=False)
class Member:
    """One machine, which keeps its folder over restarts."""

    folder: Path
    has_hbm: bool
    agent: LocalAgent | None = None
    run: int = -1
    """A new number at each start."""
    sessions: dict[Host, SyncDpu] = field(default_factory=dict)

    @property
    def directories(self) -> list[Path]:
        """A member without hbm has parity."""
        return [self.folder / str(number) for number in range(1 if self.has_hbm else DIRECTORIES)]

    def dpu(self, host: Host) -> SyncDpu:
        if host not in self.sessions:
            transport = TRANSPORTS[(self.run + len(self.sessions)) % len(TRANSPORTS)]
            self.sessions[host] = self.connect(host, self.agent.control, transport)
        return self.sessions[host]

    def connect(self, host: Host, target: str, transport: str, threads: int = 0) -> SyncDpu:
        config = DriverConfig(
            pipeline=host.pipeline,
            staging_bytes=1 << 20,
            cache_layout=LAYOUT,
            transports=transport,
            threads=threads,
        )
        namespace = Namespace(name=host.namespace, kv_dtype="bfloat16" * (host is CODED))
        return host_driver.connect_sync(target, namespace=namespace, config=config)

    def end(self, *, cleanly: bool) -> None:
        while self.sessions:
            self.sessions.popitem()[1].close()
        if cleanly:
            self.agent.process.terminate()
            assert self.agent.process.wait() == 0
        self.agent.kill()
        self.agent = None


@dataclass
class Entry:
    """All that the agents have acknowledged for one key."""

    right: set[bytes] = field(default_factory=set)
    """The blocks that a read may return; each member has a first writer of its own."""
    kept: dict[Member, set[bytes]] = field(default_factory=dict)
    """The members that have promised to keep it, each with the blocks that it may have."""
    newer: dict[Member, set[bytes]] = field(default_factory=dict)
    """For each of those, the blocks of later persistent STOREs, which a copy may bring there."""
    held: set[int] = field(default_factory=set)
    """The runs of members that have acknowledged it."""
    is_handed_over: bool = False
    """A drain has promised that some member keeps it."""


class Story(
    AgeSteps,
    ChatSteps,
    CodedSteps,
    CustomerSteps,
    EngineSteps,
    LoadSteps,
    FloodSteps,
    FlowSteps,
    NvmeSteps,
    OrderSteps,
    OwnerSteps,
    RaceSteps,
):
    """One seed's steps. A broken claim raises ``AssertionError``."""

    def __init__(self, seed: int, folder: Path) -> None:
        self.told: list[str] = []
        self.counts: Counter[str] = Counter()
        self._rng, self._folder, self._numbers = Random(seed), folder, itertools.count()
        self._entries: defaultdict[tuple[Host, int], Entry] = defaultdict(Entry)
        self._chats, self._coded, self._values, self._nvme_rng = {}, {}, {}, Random(seed)
        self._floods = []
        self._has_shares = self._has_customers = False
        self._quota_rng = Random(seed)
        self._members: list[Member] = []
        self._runs = itertools.count()
        self._keys = KeyPlace(folder)
        self._copies = 1
        self._cluster = QuickCluster(
            f"--block-bytes={SLOT_BYTES}",
            f"--capacity={SLOTS * SLOT_BYTES}",
            "--set=cluster.network=local",
            f"--set=conversations.versions={VERSIONS}",
            *self._keys.agent_options,
            tables_in(folder / "tables", tables_of()),
            *NVME_OPTIONS,
            trial_steps.SETTING,
            parent_folder=folder,
        )

    def play(self, rounds: int, chosen: tuple[str, ...] = UPHEAVALS) -> None:
        """Play each chosen upheaval once in each round, with calls between them."""
        with closing(self._cluster):
            try:
                self._members += [self._new_member(), self._new_member()]
                self._start_all()
                for number in range(rounds):
                    upheavals = self._rng.sample(chosen, len(chosen))
                    if number == 0:  # a second STORE takes another way once a key is destroyed
                        upheavals.sort(key="destroy_keys".__eq__)
                    for index, upheaval in enumerate(upheavals):
                        chat_calls = self._rng.choices(CHAT_CALLS, k=CALLS_BETWEEN)
                        self._calls(0, *NVME_CALLS, *RACE_CALLS * 2)
                        self._calls(CALLS_BETWEEN, *CODED_CALLS, *chat_calls, *RARE_CALLS)
                        if index and index % 2 == 0:  # the first two meet files with room
                            self._calls(CALLS_BETWEEN // 4, "flood")
                            self._step("load_deeply")
                        elif index % 4 == 3:
                            self._step("clear")
                            self._step("leave_a_benchmark")
                        with self._engine_away_for(upheaval):
                            self._step(upheaval)
                self._calls(CALLS_BETWEEN)
                self._step("cut_power")
            except AssertionError as error:
                raise AssertionError("\n".join([*self.told[-30:], str(error)])) from error
            finally:
                for member in self._running():
                    member.end(cleanly=False)
            logs = "".join(agent.log.read_text() for agent in self._cluster.agents)
            assert "Traceback" not in logs, logs

    # Calls

    def store(self, *, persistent: bool = False, again: bool = False) -> None:
        member, host, numbers = self._choose(
            lambda entry, member: member in entry.kept if again else not entry.right
        )
        entries = [self._entries[host, number] for number in numbers]
        blocks = [self._block(host, entry) for entry in entries]
        stored = member.dpu(host).store(_keys(host, numbers), blocks, persistent=persistent)
        for entry, block, status in zip(entries, blocks, stored.statuses, strict=True):
            self.counts[f"stored {KeyStatus(status).name}"] += 1
            if status == KeyStatus.EXISTS:
                assert entry.right, "STORE answers EXISTS for a block that no host can read"
                if persistent:
                    entry.kept.setdefault(member, set(entry.right))
            elif status == KeyStatus.NOT_PERSISTENT and member in entry.kept:
                entry.right.add(block)  # too few copies hide whether the first writer has won
                entry.kept[member].add(block)
            elif status in (KeyStatus.OK, KeyStatus.NOT_PERSISTENT):
                entry.right.add(block)
                entry.held.add(member.run)
                if member in entry.kept or (persistent and status == KeyStatus.OK):
                    entry.kept[member] = {block}
            if persistent:
                written = {block} if status == KeyStatus.OK else entry.right
                for other in entry.kept:
                    entry.newer[other] = entry.newer.get(other, set()) | written
                entry.newer.pop(member, None)

    def store_persistent(self) -> None:
        self.store(persistent=True)

    def store_again(self) -> None:
        self.store(persistent=self._rng.random() < 0.7, again=True)

    def retrieve(self) -> None:
        """Check blocks, as an engine does for routers, and then read them."""
        member, host, numbers = self._choose()
        mark, *found = member.dpu(host).exist([HEARTBEAT_KEY, *_keys(host, numbers)])
        held = [member.run in self._entries[host, number].held for number in numbers]
        assert not mark
        assert all(itertools.compress(found, held)), "a check misses a block of its member"
        if numbers[0] % 2:  # its prefetches then meet the RETRIEVE, and the calls after that
            member.dpu(host).match(_keys(host, numbers))
        for number, block in zip(numbers, self._read(member, host, numbers), strict=True):
            if block is None and member in self._entries[host, number].kept:
                self._require(host, number, [member])

    def read_together(self) -> None:
        """All hosts read all their keys from one member, each more than its memory has slots."""
        member, numbers = self._rng.choice(self._running()), list(range(KEYS_OF_A_HOST))
        for host in HOSTS:
            member.dpu(host)
        with ThreadPoolExecutor(len(HOSTS)) as threads:
            list(threads.map(lambda host: self._read(member, host, numbers), HOSTS))

    def leave_a_benchmark(self) -> None:
        """The agent removes a benchmark's blocks from all tiers, and no others."""
        member, keys = self._running()[0], [bytes([number]) * 32 for number in range(1, 5)]
        with closing(ControlClient(member.agent.control, 60_000)) as control:
            with closing(control.hold_bench("")) as held:
                host = replace(HOSTS[0], namespace=next(held).namespace, pipeline="")
                with member.connect(host, member.agent.control, TRANSPORTS[0]) as dpu:
                    dpu.store(keys, keys)
                with suppress(StorageError):  # the files may be full
                    control.step_bench(BENCH_MOVE_TO_SSD, SLOT_BYTES)
            wait_until(lambda: not member.dpu(HOSTS[0]).exist(keys).any())
        self._check_blocks()

    def delete(self) -> None:
        member, host, numbers = self._choose(most=2)
        statuses = member.dpu(host).delete(_keys(host, numbers))
        for number, status in zip(numbers, statuses, strict=True):
            self.counts[f"deleted {KeyStatus(status).name}"] += 1
            right = self._entries[host, number].right if status == KeyStatus.ABORTED else set()
            self._entries[host, number] = Entry(right)

    def undo_deletion(self) -> None:
        """Delete persistent blocks after a backup, and restore it."""
        member, host, numbers = self._choose(lambda entry, member: member in entry.kept)
        numbers = [number for number in numbers if member in self._entries[host, number].kept]
        for command in ("create", "prune --keep 2"):
            run(member.agent, f"backup {command}")
        member.dpu(host).delete(_keys(host, numbers))
        run(member.agent, "backup restore")
        for number in numbers:
            former = self._entries[host, number]
            kept = former.kept[member] | former.newer.get(member, set())
            self._entries[host, number] = Entry(former.right, {member: kept})
            self._require(host, number, [member])

    # Upheavals

    def lose_directories(self) -> None:
        """A member with parity loses a directory, goes on, loses another, and is rebuilt."""
        while not (striped := [member for member in self._members if not member.has_hbm]):
            self.join()
        member = self._rng.choice(striped)
        for path, count in zip(self._rng.sample(member.directories, 2), (10, 0), strict=True):
            path.rename(gone := self._folder / "gone")
            shutil.rmtree(gone)
            path.mkdir()
            run(member.agent, "storage status", 1)
            self._calls(count, *self._rng.choices(CHAT_CALLS, k=count))
        self._check_blocks()
        assert run(member.agent, "storage rebuild")["rebuilt_directories"] == 2
        run(member.agent, "storage scrub")
        member.end(cleanly=False)
        self._restart()

    def damage_files(self) -> None:
        """A member with parity is killed, and each file of one directory gets a flipped bit."""
        while not (striped := [member for member in self._members if not member.has_hbm]):
            self.join()
        (member := self._rng.choice(striped)).end(cleanly=False)
        for path in sorted(self._rng.choice(member.directories).iterdir()):
            raw = np.fromfile(path, np.uint8)
            # A damaged manifest would cost the whole directory, as in ``lose_directories``.
            if path.name != "manifest.json" and len(used := np.flatnonzero(raw)):
                raw[self._rng.choice(used)] ^= 1 << self._rng.randrange(8)
                raw.tofile(path)
        self._restart()
        run(member.agent, "storage scrub")

    def lose_files(self) -> None:
        """A member loses all its directories after a backup, and recovers by itself."""
        if len(self._members) == 1:
            self.join()
        member, other = self._rng.sample(self._members, 2)
        run(member.agent, "backup create")
        address = member.agent.address
        member.end(cleanly=False)
        for path in member.directories:
            shutil.rmtree(path)
            path.mkdir()
        self._cluster.settle()
        ClusterClient(other.agent.control).forget(address)
        self._restart()

    def lose_machine(self) -> None:
        """The cluster begins to keep two copies, goes on, and loses a member with its files."""
        while len(self._members) < MOST_MEMBERS:
            self.join()
        self._copies = 2
        self.cut_power()
        self._calls(CALLS_BETWEEN // 2, *self._rng.choices(CHAT_CALLS, k=CALLS_BETWEEN // 2))
        await_repair(self._cluster)
        self._members.remove(lost := self._rng.choice(self._members))
        self._copies = 1
        self._write_off(lost, cleanly=False)

    def kill(self, *, cleanly: bool = False) -> None:
        self._rng.choice(self._members).end(cleanly=cleanly)
        if self._running():
            self._calls(CALLS_BETWEEN // 4, "delete", "delete")
        self._restart()

    def stop(self) -> None:
        self.kill(cleanly=True)

    def cut_power(self) -> None:
        for member in self._running():
            member.end(cleanly=False)
        self._restart()

    def join(self) -> None:
        if len(self._members) == MOST_MEMBERS:
            self.drain()
        self._members.append(self._new_member())
        self._start_all()

    def leave(self) -> None:
        self.drain(leaves=True)

    def drain(self, *, leaves: bool = False) -> None:
        """Take a machine away for good, and let its heirs crash."""
        if len(self._members) == 1:
            self.join()
        self._members.remove(giver := self._rng.choice(self._members))

        def is_empty() -> bool:
            done = ClusterClient(giver.agent.control).drain(leaves=leaves)
            return not (done.left_blocks or done.left_conversations)

        wait_until(is_empty)
        self._write_off(giver, cleanly=True, has_left=leaves)

    def _write_off(self, giver: Member, *, cleanly: bool, has_left: bool = False) -> None:
        address = giver.agent.address
        giver.end(cleanly=cleanly)
        self._check_files()
        shutil.rmtree(giver.folder)
        self._cluster.settle()
        if not has_left:
            ClusterClient(self._members[0].agent.control).forget(address)
        for entry in self._entries.values():
            entry.is_handed_over |= entry.kept.pop(giver, None) is not None
        notes = [member.directories[0] / "members.json" for member in self._members]
        wait_until(
            lambda: all(len(json.loads(n.read_text())["members"]) == len(notes) - 1 for n in notes)
        )
        if self._floods or self._has_customers:  # the heirs may have had to make room
            self._drop_cut_chats()
        self.cut_power()

    def rotate_keys(self) -> None:
        self._keys.run("rotate", "--all")

    def destroy_keys(self) -> None:
        self._check_files()
        host = self._rng.choice([each for each in HOSTS if each.tenant])
        self._keys.run("rotate", "--new", host.tenant)  # or it may have no key to destroy
        self._keys.destroy(host.tenant)
        for number in range(KEYS_OF_A_HOST):
            self._entries[host, number] = Entry()
        self._destroy_chats(host)
        self._destroy_floods(host)

    # Claims

    def _read(
        self, member: Member, host: Host, numbers: list[int], room_bytes: int = SLOT_BYTES
    ) -> list[bytes | None]:
        buffers = [bytearray(room_bytes) for _ in numbers]
        dpu, way = member.dpu(host), -1 if sum(numbers) % 4 == 3 else 1
        read = dpu.retrieve if way == 1 else partial(dpu.apply, trial_steps.flip.step())
        came = read(_keys(host, numbers), buffers)
        blocks = []
        for number, buffer, ok, length in zip(numbers, buffers, came.ok, came.lengths, strict=True):
            blocks.append(block := bytes(buffer[:length])[::way] if ok else None)
            self.counts["hits" if ok else "misses"] += 1
            entry, name = self._entries[host, number], f"block {number} of {host.namespace}"
            assert ok or member.run not in entry.held, f"{name} is lost while its member runs"
            if ok:
                assert entry.right, f"{name} is back after its deletion or its key's destruction"
                possible = entry.kept.get(member, entry.right) | entry.newer.get(member, set())
                assert block in possible, f"{name} has wrong bytes"
                if member in entry.kept:
                    entry.kept[member] = {block}
        return blocks

    def _require(self, host: Host, number: int, members: list[Member]) -> None:
        found = any(self._read(member, host, [number])[0] for member in members * _READS)
        assert found, f"the persistent block {number} of {host.namespace} is lost"

    def _check_blocks(self) -> None:
        """Ask for every block that must be there or must be gone; all members are running."""
        for (host, number), entry in list(self._entries.items()):
            for member in entry.kept:
                self._require(host, number, [member])
            if entry.is_handed_over:
                self._require(host, number, self._members)
            if not entry.right:
                self._read(self._members[0], host, [number])

    def _check_quotas(self) -> None:
        """A tally has at least the persistent blocks, and all tallies fit into the tiers."""
        for member in self._members:
            stats = member.dpu(HOSTS[0]).stats()
            tallies = {each.name: each for each in stats.tenants if each.most_stored_bytes}
            assert all(each.stored_bytes >= 0 for each in tallies.values())
            most_bytes = TIER_BYTES * DIRECTORIES + 2 * SLOTS * SLOT_BYTES
            assert sum(each.stored_bytes for each in tallies.values()) <= most_bytes
            if (tally := tallies.get(HOSTS[0].namespace)) is not None:
                entries = [entry for (host, _), entry in self._entries.items() if host is HOSTS[0]]
                kept = [min(map(len, each.right)) for each in entries if member in each.kept]
                assert tally.stored_bytes >= sum(kept), "a quota misses persistent blocks"
                self.counts["counted quotas"] += 1

    def _check_files(self) -> None:
        for path in [*self._folder.rglob("segment-*"), *self._folder.rglob("packs/*")]:
            assert SECRET not in path.read_bytes(), f"{path.name} holds plain bytes of a tenant"
        for path in [*self._folder.rglob("conversations.db*"), *self._folder.rglob("backups/*")]:
            assert SECRET_TOKENS not in path.read_bytes(), f"{path.name} holds plain tokens"

    # Means

    def _step(self, name: str) -> None:
        self.told.append(name)
        self.counts[name] += 1
        getattr(self, name)()

    def _calls(self, count: int, *more: str) -> None:
        for name in (*more, *self._rng.choices(CALLS, k=count)):
            self._step(name)

    def _choose(
        self, prefers: Callable[[Entry, Member], bool] = lambda *_: True, most: int = 4
    ) -> tuple[Member, Host, list[int]]:
        member, host = self._rng.choice(self._running()), self._rng.choice(HOSTS)
        numbers = self._rng.sample(range(KEYS_OF_A_HOST), KEYS_OF_A_HOST)
        numbers.sort(key=lambda n: not prefers(self._entries.get((host, n), Entry()), member))
        numbers = numbers[: self._rng.randint(1, most)]
        self.told[-1] += f" {numbers} of {host.namespace} at {member.folder.name}"
        return member, host, numbers

    def _block(self, host: Host, entry: Entry) -> bytes:
        """Mostly new bytes, since engines do not compute equal ones twice; else known ones."""
        new = self._rng.randbytes(self._rng.choice((100, 4096, 7000)))
        if self._rng.random() < 0.3 and entry.right:
            return min(entry.right)
        return SECRET + new if host.tenant else new

    def _keys_of(self, host: Host, numbers: list[int]) -> list[bytes]:
        return _keys(host, numbers)

    def _coded_dpu(self) -> SyncDpu:
        return self._rng.choice(self._members).dpu(CODED)

    def _aged_dpu(self, member: Member) -> SyncDpu:
        return member.dpu(Host(AGED_NAMESPACE))

    def _shop_dpu(self, member: Member) -> SyncDpu:
        return member.dpu(Host(NAMESPACE))

    def _running(self) -> list[Member]:
        return [member for member in self._members if member.agent is not None]

    def _new_member(self) -> Member:
        number = next(self._numbers)
        member = Member(self._folder / f"member-{number}", has_hbm=number % 2 == 1)
        for path in (*member.directories, member.folder / "target"):
            path.mkdir(parents=True)
        Repository(FolderTarget(str(member.folder / "target"))).mark_as_new()
        return member

    def _options(self, member: Member) -> Iterator[str]:
        yield f"--nvme={':'.join(map(str, member.directories))}"
        yield shared(answer_timeout_ms=2000, call_timeout_ms=5000, copies=self._copies)
        first = (member.run + 1) % len(TRANSPORTS)
        yield f"--set=device.transports=[{','.join(TRANSPORTS[first:] + TRANSPORTS[:first])}]"
        capacity_bytes = TIER_BYTES // (1 if member.has_hbm else DIRECTORIES - 2)
        yield from (f"--nvme-capacity={capacity_bytes}", f"--nvme-segment={capacity_bytes // 16}")
        for setting in ("target", "restore_from"):
            yield f"--set=backup.{setting}={member.folder / 'target'}"
        limited = [name for name in LIMITED if self._quota_rng.random() < 0.5]
        quotas = {name: TENANTS.get(name, {}) | {"stored_bytes": 1 << 40} for name in limited}
        yield from (f"--set=tenants.{n}={json.dumps(e)}" for n, e in (TENANTS | quotas).items())
        if self._has_shares:
            yield f"--set=tenants.shop={json.dumps(SHOP_TENANT)}"
        yield f"--set=nvme.parity={0 if member.has_hbm else 2}"
        if member.has_hbm:
            yield f"--set=hbm.capacity_bytes={SLOTS * SLOT_BYTES}"

    def _start_all(self) -> None:
        """Start the members that do not run, each at a new address."""
        waiting = [member for member in self._members if member.agent is None]
        agents = self._cluster.add_together([list(self._options(each)) for each in waiting])
        for member, agent in zip(waiting, agents, strict=True):
            member.agent, member.run = agent, next(self._runs)
        self._cluster.settle()
        for dpu in (member.dpu(HOSTS[0]) for member in self._members):  # all are there again
            wait_until(lambda dpu=dpu: dpu.delete([dpu.root_key])[0] != KeyStatus.ABORTED)

    def _restart(self) -> None:
        self._check_files()
        self._start_all()
        self._calls(0, *["store_again"] * 4)  # now, while the blocks are only in the files
        self._check_all()

    def _check_all(self) -> None:
        self._check_blocks()
        self._check_chats()
        self._check_coded()
        self._check_nvme()
        self._check_floods()
        self._check_customers()
        self._check_quotas()


def _keys(host: Host, numbers: list[int]) -> list[bytes]:
    return [hashlib.sha256(f"{host.namespace} {number}".encode()).digest() for number in numbers]

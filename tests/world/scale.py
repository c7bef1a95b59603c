"""Measurements of the directory in large clusters and with large members, in virtual time."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import MS, SECOND
from dpu_agent.cluster.protocol.membership.requests import Rounds
from dpu_agent.cluster.protocol.node import Way
from dpu_agent.cluster.protocol.placement.homes import rows_of
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE
from kvlane.trace import Request
from tests.world.checkers import Hosts
from tests.world.experiments import Figures
from tests.world.fault_mix import chain_of
from tests.world.machine import Machine, key_rows
from tests.world.world import World

_FULL_MEMBER = 64_000_000
"""The blocks of 2 MiB in 128 TB."""
_PUBLISHED_AT_ONCE = 4096
_LONGEST_NS = 3600 * SECOND


@dataclass
class Asked:
    """The record of one search: its questions, and its result once it has ended."""

    questions: int = 0
    round_trips: int = 0
    members: set[int] = field(default_factory=set)
    statuses: list[int] | None = None

    def has_ended(self) -> bool:
        """Return whether ``statuses`` is there."""
        return self.statuses is not None

    @property
    def prefix(self) -> int:
        """The number of keys that were found before the first miss."""
        found = [status == KeyStatus.OK for status in self.statuses or ()]
        return [*found, False].index(False)


def ask(machine: Machine, way: Way, keys: KeyArray) -> Asked:
    """Start a search, and count its requests."""
    asked = Asked()

    def counted(search: Search) -> Rounds:
        for requests in filter(None, way(search)):
            asked.questions += len(requests)
            asked.round_trips += 1
            asked.members.update(each.peer.boot for each in requests)
            yield requests

    def note(search: Search) -> None:
        asked.statuses = search.statuses.tolist()

    machine.node.search(counted, keys, 0, note, machine.now)
    machine.flush()
    return asked


def _settled(seed: int, nodes: int) -> tuple[World, list[Machine]]:
    world = World(seed)
    machines = world.start_settled(nodes, capacity_blocks=_FULL_MEMBER)
    world.network.run(world.timing.spread_ns)
    return world, machines


def _await_directory(world: World) -> None:
    def is_complete() -> bool:
        return not any(
            each.node.publisher.lag_ns(each.now) or each.node.directory.is_filling
            for each in world.up()
        )

    if not world.run_until(is_complete, _LONGEST_NS, 100 * MS):
        raise TimeoutError("the directory is not complete after an hour; try fewer blocks")


def long_calls(seed: int, nodes: int, keys: int) -> Figures:
    """The costs of a MATCH whose chain one member has but for its last turn, of a repair's count
    of copies, and of a DELETE."""
    world, (holder, asker, *_) = _settled(seed, nodes)
    chain = chain_of(0, keys)
    Hosts(world).store(holder, chain[: (held := keys - keys // 10)])
    _await_directory(world)
    whole = ask(asker, Search.match, rows := key_rows(chain))
    starts, statuses = range(0, keys, MAX_KEYS_PER_CAPSULE), list[int]()
    for at in starts:  # as the driver cuts it, and as a lane has it looked up
        asker.lane.call(Opcode.MATCH, rows[at : at + MAX_KEYS_PER_CAPSULE], statuses.extend)
    world.network.run(SECOND)
    began_s = time.process_time()
    count = ask(holder, Search.count_keepers, rows[:MAX_KEYS_PER_CAPSULE])
    world.network.run_until(count.has_ended)
    counting_s = time.process_time() - began_s
    sent_bytes = asker.node.mail.counts["sent_bytes_total"]
    delete = ask(asker, Search.delete, rows[:MAX_KEYS_PER_CAPSULE])
    world.network.run_until(delete.has_ended)
    sent_bytes = asker.node.mail.counts["sent_bytes_total"] - sent_bytes
    return {
        "match_found_part": whole.prefix / held,
        "match_questions": whole.questions,
        "match_members_asked": len(whole.members),
        "match_round_trips": whole.round_trips,
        "commands_found_part": statuses.count(KeyStatus.OK) / held,
        "commands_questions": asker.lane.queries.questions,
        "repair_questions": count.questions,
        "repair_processor_ms": 1000 * counting_s,
        "delete_confirmed_part": delete.prefix / min(held, MAX_KEYS_PER_CAPSULE),
        "delete_requests": delete.questions,
        "delete_datagram_bytes": sent_bytes,
    }


def _keys_of(seed: int, count: int) -> KeyArray:
    return rows_of(np.random.default_rng(seed).bytes(count * KEY_BYTES))


def _announce(world: World, holder: Machine, blocks: int, seed: int) -> None:
    """Put blocks into the directory only, so that no holder can answer in its place."""
    for number in range(blocks // _PUBLISHED_AT_ONCE):
        keys = _keys_of(seed + number, _PUBLISHED_AT_ONCE)
        holder.node.publish(keys, keys[:0], holder.now)
        holder.flush()
        world.network.run(20 * MS)


def join(seed: int, nodes: int, blocks: int) -> Figures:
    """The misses of a newcomer and of an old member, and the entries that move."""
    world, (holder, old, *_) = _settled(seed, nodes)
    _announce(world, holder, blocks, seed)
    _await_directory(world)
    prompt, began_at = _keys_of(seed, MAX_KEYS_PER_CAPSULE), world.network.now
    newcomer, searches = world.start(nodes, capacity_blocks=_FULL_MEMBER), list[Asked]()
    world.run_until(lambda: newcomer.node.has_exchanged, SECOND, MS)
    moved_s, replicas = 0.0, world.settings.directory_replicas
    while not searches or sum(len(each.node.directory.table) for each in world.up()) > (
        replicas * len(holder.node.publisher.held)
    ):
        searches += [ask(each, Search.exist, prompt) for each in (newcomer, old)]
        world.network.run(SECOND)
        if newcomer.node.directory.is_filling:
            moved_s = (world.network.now - began_at) / SECOND
    moved = holder.node.mail.counts["moved_entries_total"]
    return {
        "looked_up_keys": len(searches) * len(prompt),
        "misses": sum(len(prompt) - (each.statuses or []).count(KeyStatus.OK) for each in searches),
        "moved_to_newcomers_part": moved / len(newcomer.node.directory.table),
        "newcomer_complete_s": moved_s,
        "former_homes_released_s": (world.network.now - began_at) / SECOND,
    }


def death(seed: int, entries: int) -> Figures:
    """The longest step of any member while three homes fill, and while one of them dies."""
    world, machines = _settled(seed, 3)
    steps_ms: list[float] = []

    def timed(step: Callable[..., object], *arguments: object) -> object:
        began_s = time.thread_time()
        result = step(*arguments)
        steps_ms.append(1000 * (time.thread_time() - began_s))
        return result

    for node in (each.node for each in machines):
        for name in ("tick", "receive", "publish"):
            setattr(node, name, partial(timed, getattr(node, name)))
    for number, holder in enumerate(machines):
        _announce(
            world, holder, entries // world.settings.directory_replicas, seed + (number << 32)
        )
    _await_directory(world)
    table, filling_ms = machines[0].node.directory.table, max(steps_ms)
    figures = {"entries": len(table), "bytes_per_entry": table.nbytes / len(table)}
    steps_ms.clear()
    machines[-1].is_up, began_at = False, world.network.now
    world.run_until(lambda: machines[0].node.roster.gone, _LONGEST_NS)
    _await_directory(world)
    return figures | {
        "longest_step_while_filling_ms": filling_ms,
        "longest_step_after_death_ms": max(steps_ms),
        "complete_again_s": (world.network.now - began_at) / SECOND,
    }


def replay(seed: int, nodes: int, requests: Iterable[Request], speed: float) -> Figures:
    """The hits of a trace whose requests go to random members, which keep each whole prompt."""
    world, machines = _settled(seed, nodes)
    network, began_at = world.network, world.network.now
    stored: set[bytes] = set()
    calls: list[tuple[list[int], int, int, Asked]] = []
    for request in requests:
        network.run(max(began_at + int(request.timestamp_ms * MS / speed) - network.now, 0))
        machine = world.rng.choice(machines)
        keys = [each.to_bytes(KEY_BYTES, "little") for each in request.block_ids]
        lacking = [at for at, key in enumerate(keys) if key not in machine.blocks]
        asked = ask(machine, Search.match, key_rows(keys[at] for at in lacking))
        network.run_until(asked.has_ended)
        perfect = [*(key in stored for key in keys), False].index(False)
        calls.append((lacking, len(keys), perfect, asked))
        machine.store(dict.fromkeys(keys, b""))
        machine.flush()
        stored.update(keys)
    hits = sum([*lacking, count][asked.prefix] for lacking, count, _, asked in calls)
    searches = [asked for *_, asked in calls]
    return {
        "requests": len(calls),
        "hits_to_perfect": hits / max(sum(perfect for _, _, perfect, _ in calls), 1),
        "mean_questions": float(np.mean([each.questions for each in searches])),
        "most_questions": max(each.questions for each in searches),
        "mean_round_trips": float(np.mean([each.round_trips for each in searches])),
        "most_round_trips": max(each.round_trips for each in searches),
    }

"""The model test's racing writers: one stalls in its blocks, and then goes on or dies.

- A persistent STORE of the same keys fails only if it also fails without the race.
- The block that it acknowledges is the one that its status names, and is kept like any other.
- A commit of the same tokens has all its rows.
"""

from functools import partial

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace
from tests.support.conversations.chats import rows_for
from tests.support.model.chat_model import ROW_BYTES
from tests.support.networks.slow_writer import SlowWriter

RACE_CALLS = ("race_to_store", "race_to_commit")
_BLOCK_TOKENS = 16


def _slow_writer(member, host):
    config = DriverConfig(pipeline=host.pipeline, staging_bytes=1 << 20, transports="tcp")
    connect = partial(host_driver.connect_sync, namespace=Namespace(name=host.namespace))
    return SlowWriter(member.agent, lambda relay: connect(relay.control, config=config))


class RaceSteps:
    """The steps of a ``Story`` with two writers. All members run during them."""

    def race_to_store(self):
        member, host, numbers = self._choose(lambda entry, _: not entry.right)
        numbers = [number for number in numbers if not self._entries[host, number].right]
        if not numbers:
            return
        entries = [self._entries[host, number] for number in numbers]
        theirs, ours = ([self._block(host, entry) for entry in entries] for _ in range(2))
        keys, (fails, persistent) = self._keys_of(host, numbers), self._rng.choices((0, 1), k=2)
        store = partial(member.dpu(host).store, keys, ours, persistent=True)
        with _slow_writer(member, host) as slow:
            slow.begin(partial(slow.dpu.store, keys, theirs, persistent=persistent), theirs[0])
            stored = slow.race(store, fails=fails, waits=False)
        again = stored if stored.ok.all() else store()
        for at, (entry, status) in enumerate(zip(entries, stored.statuses, strict=True)):
            self.counts[f"raced {KeyStatus(status).name}"] += 1
            assert stored.ok[at] or not again.ok[at], f"only the race has failed it: {stored}"
            entry.right |= {theirs[at], ours[at]}
            if stored.ok[at]:
                entry.kept[member] = {ours[at] if status == KeyStatus.OK else theirs[at]}
                self._require(host, numbers[at], [member])

    def race_to_commit(self):
        """The slow writer may be at another member, which may keep a replica."""
        dpu, host, name, chat = self._chat()
        said = [self._rng.getrandbits(31) for _ in range(self._rng.choice((16, 20, 40)))]
        rows, real = rows_for(said, ROW_BYTES), dpu.conversation(name, increment_tokens=20)
        real.rewind(0)

        def talk():
            real.append(said, rows)
            return real.commit()

        with _slow_writer(self._rng.choice(self._running()), host) as slow:
            keys = host_driver.block_chain(dpu.root_key, said[:_BLOCK_TOKENS], _BLOCK_TOKENS)
            block = rows[:_BLOCK_TOKENS].tobytes()
            slow.begin(partial(slow.dpu.store, keys, [block]), block)
            chat.add(slow.race(talk, fails=self._rng.random() < 0.5, waits=False), said)
        self._check_chat(dpu, name, chat)

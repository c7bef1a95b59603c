"""The model test's retired models, whose blocks are cleared after they have moved.

- A clear of a namespace, or of a tenant without a share, leaves none of its blocks.
- It takes no block of a namespace with a similar name.
- That holds if a member is killed or paused for the clear: for the others at once, and for that
  member when it has repeated the clear.
"""

import signal

from tests.support.backup.backups import keys_of, run
from tests.support.conversations.chats import host
from tests.support.driver.driver_calls import freeze
from tests.support.waiting import wait_until

_MOVES = "cut_power", "drain", "lose_files"
_CLEARS = "clear_all_members", "clear_without_killed", "clear_without_paused"
_BLOCKS, _READS = 2, 3


class OwnerSteps:
    """The steps of a ``Story`` that clear by name."""

    def retire_model(self, move=None, clear=None):
        """Store the blocks of three models, move them, and clear one or two of the models."""
        part = f"team-c/{self.counts['retire_model']}"
        names = f"{part}/old", f"{part}/old/draft", f"{part}/older"
        for name in names:
            for number, member in enumerate(self._members):
                with host(member.agent, name) as dpu:
                    keys = keys_of(range(number * _BLOCKS, (number + 1) * _BLOCKS), name)
                    assert dpu.store(keys, keys, persistent=True).ok.all()
        count = len(self._members) * _BLOCKS
        self.cut_power()  # so that the blocks move without the help of a session
        (move or getattr(self, self._rng.choice(_MOVES)))()
        option, cleared = self._rng.choice([("namespace", names[:1]), ("tenant", names[:2])])
        clears = _CLEARS if self._members[1:] else _CLEARS[:1]
        clear = clear or getattr(self, self._rng.choice(clears))
        keys = {name: keys_of(range(count), name) for name in names}
        clear(f"clear --yes --persistent --{option}={names[0]}", names[0], keys[names[0]])
        for name in names:
            found = self._found_of(name, keys[name], self._members)
            if name in cleared:
                assert not found, f"a clear leaves blocks of {name}"
            else:
                assert len(found) == count, f"a clear takes blocks of {name}"

    def clear_all_members(self, command, _name, _keys):
        run(self._members[0].agent, command)

    def clear_without_killed(self, command, _name, _keys):
        self._members[-1].end(cleanly=False)
        run(self._members[0].agent, command, 1)
        self._start_all()

    def clear_without_paused(self, command, name, keys):
        *others, paused = self._members
        freeze(paused.agent.process.pid)
        try:
            wait_until(lambda: others[0].agent.figures()["dead_members"])
            run(others[0].agent, command, 1)
        finally:
            paused.agent.process.send_signal(signal.SIGCONT)

        def has_repeated():
            assert not self._found_of(name, keys, others), f"a paused member spreads {name}"
            return "has ended on all running nodes" in paused.agent.log.read_text()

        wait_until(has_repeated)
        self.cut_power()

    def _found_of(self, name, keys, members):
        found = set()
        for member in members:
            with host(member.agent, name) as dpu:
                found.update(key for key in keys * _READS if dpu.get(key) == key)
        return found

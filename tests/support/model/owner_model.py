"""The model test's retired models, whose blocks are cleared after they have moved.

- A clear of a namespace, or of a tenant without a share, leaves none of its blocks.
- It takes no block of a namespace with a similar name.
"""

from tests.support.backup.backups import keys_of, run
from tests.support.conversations.chats import host

_MOVES = "cut_power", "drain", "lose_files"
_BLOCKS, _READS = 2, 3


class OwnerSteps:
    """The steps of a ``Story`` that clear by name. All members run during them."""

    def retire_model(self, move=None):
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
        run(self._members[0].agent, f"clear --yes --persistent --{option}={names[0]}")
        for name in names:
            found = self._found_of(name, keys_of(range(count), name))
            if name in cleared:
                assert not found, f"a clear leaves blocks of {name}"
            else:
                assert len(found) == count, f"a clear takes blocks of {name}"

    def _found_of(self, name, keys):
        found = set()
        for member in self._members:
            with host(member.agent, name) as dpu:
                found.update(key for key in keys * _READS if dpu.get(key) == key)
        return found

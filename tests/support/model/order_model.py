"""The model test's late STOREs, which a stalled network delivers after their host has left them.

- After a confirmed DELETE at any member, no earlier STORE of the host makes a key appear.
"""

from functools import partial

from host_driver import KeyStatus
from tests.support.networks.late_stores import stalled_store


class OrderSteps:
    """The steps of a ``Story`` in which a DELETE follows a STORE without an answer."""

    def delete_behind_stores(self):
        for is_given_up in (False, True) * 3:
            self._delete_behind_store(is_given_up=is_given_up)
        self._check_blocks()

    def _delete_behind_store(self, *, is_given_up):
        member, host, numbers = self._choose(lambda entry, _: not entry.right)
        keys, persistent = self._keys_of(host, numbers), self._rng.random() < 0.5
        blocks = [self._block(host, self._entries[host, number]) for number in numbers]
        delete = partial(self._rng.choice(self._running()).dpu(host).delete, keys)
        connect = partial(member.connect, host, transport="tcp")
        with stalled_store(
            member.agent.control, connect, keys, blocks, persistent=persistent
        ) as late:
            if is_given_up:
                late.give_up()
                statuses = delete()
            else:
                late.cancel()
                statuses = late.outlast(delete)
        for number, block, status in zip(numbers, blocks, statuses, strict=True):
            self.counts[f"deleted late {KeyStatus(status).name}"] += 1
            former = self._entries.pop((host, number))
            if status == KeyStatus.ABORTED:
                self._entries[host, number].right = former.right | {block}
        self._read(member, host, numbers)

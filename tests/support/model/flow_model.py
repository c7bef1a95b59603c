"""The model test's lost connections, in a session that spreads its calls over several flows.

- A call whose flow is cut succeeds, and all claims hold for its blocks.
- The session's later calls take the remaining flows.
"""

from contextlib import closing
from functools import partial
from unittest.mock import patch

from host_driver.command_queue._flow_kernels import PIECE_BYTES
from tests.support.model.flood_model import BLOCK_BYTES, WATCHED_BLOCKS, flood_block
from tests.support.networks.flow_relay import FlowRelay
from tests.support.waiting import wait_until

_STORED_BLOCKS = 5 * PIECE_BYTES // 2 // BLOCK_BYTES
"""A STORE of so many takes two flows."""
_THREADS = 4
_READ_BLOCKS = 16
_ROOM_BYTES = _THREADS * PIECE_BYTES // _READ_BLOCKS
"""A RETRIEVE is cut by the room of its buffers, so even small blocks take all flows."""


class FlowSteps:
    """The steps of a ``Story`` that cut connections. All members run during them."""

    def lose_connections(self):
        """Cut a flow in the middle of a STORE, and another one in a RETRIEVE."""
        member, host, _ = self._choose()
        numbers = [number for its, number in self._entries if its == host]
        numbers = [*dict.fromkeys([*numbers, *range(_READ_BLOCKS)])][:_READ_BLOCKS]
        read = partial(self._read, member, host, numbers, _ROOM_BYTES)
        with (
            closing(FlowRelay(member.agent.control)) as relay,
            member.connect(host, relay.control, "tcp", threads=_THREADS) as dpu,
            patch.dict(member.sessions, {host: dpu}),
        ):
            wait_until(lambda: len(relay.carriers(read)) == _THREADS)
            self._store_over_a_cut(relay, member, host)
            cut = self._rng.choice(relay.carriers(read))
            cut.tells_agent, cut.cut_at = self._rng.random() < 0.5, cut.nbytes + 1
            assert len(relay.carriers(read)) > 1, "the RETRIEVE has taken one flow"
            assert not cut.is_open
            self._read(member, host, numbers)
        self._drop_cut_chats()
        self._check_all()

    def _store_over_a_cut(self, relay, member, host):
        for entry in self._entries.values():
            entry.held.discard(member.run)  # full files make room
        keys = [self._rng.randbytes(32) for _ in range(_STORED_BLOCKS)]
        dpu, blocks = member.dpu(host), [flood_block(host, key) for key in keys]
        cut = relay.flows[1]
        cut.tells_agent = self._rng.random() < 0.5
        cut.cut_at = cut.nbytes + self._rng.randrange(PIECE_BYTES)

        def store():
            assert dpu.store(keys, blocks).ok.all(), "a lost flow fails a STORE"

        assert len(relay.carriers(store)) > 1, "the STORE has taken one flow"
        assert not cut.is_open
        assert self._read_flooded(dpu, host, keys) == set(keys), "a lost flow loses a block"
        self._floods.append((member, host, self._rng.sample(keys, WATCHED_BLOCKS), set()))

"""An engine's links, which a test moves from agent to agent."""

from contextlib import ExitStack, closing

from host_driver import DriverConfig
from host_driver.integrations.agent_link import AgentLink
from kvlane.namespace import Namespace
from tests.support.blocks import random_keys
from tests.support.networks.stalling_relay import StallingRelay
from tests.support.waiting import wait_until

KEPT, DOUBTFUL, CLEARED = "kept", "doubtful", "cleared"


class RelayedEngine:
    """Some ranks, which reach their agent through a relay."""

    def __init__(self, agent, tls_directory="", names=("team/rank 0", "team/rank 1")):
        self._stack = stack = ExitStack()
        self._relay = stack.enter_context(closing(StallingRelay(agent and agent.control)))
        config = DriverConfig(staging_bytes=1 << 20, transports="tcp", tls_directory=tls_directory)
        settings = {"config": config, "deadline_ms": 60_000}
        self.links = [
            stack.enter_context(closing(AgentLink(self._relay.control, name, **settings)))
            for name in (Namespace(name=each) for each in names)
        ]
        for link in self.links:  # else it would find the other nodes of a cluster by itself
            link._supervisor._moves = None

    def close(self):
        self._stack.close()

    def saves(self, generation):
        keys = random_keys(1)
        return [link.store(keys, [b"block"], generation=generation).all() for link in self.links]

    def cut_off(self):
        self._relay.target = None
        self._relay.cut()
        wait_until(lambda: not any(link.is_up for link in self.links))

    def move_to(self, agent):
        self.cut_off()
        self._relay.target = agent.control
        wait_until(lambda: all(link.is_up for link in self.links))

    def fate_at(self, agent):
        """Move, and return what becomes of the engine's blocks. All ranks must agree."""
        self.cut_off()
        (former,) = {link.generations.present for link in self.links}
        self.move_to(agent)
        (present,) = {link.generations.present for link in self.links}
        if present == former:
            assert all(self.saves(former.number))
            return KEPT
        assert not any(self.saves(former.number)), "a block of a former generation is saved"
        assert all(self.saves(present.number))
        return CLEARED if present.cleared > former.cleared else DOUBTFUL

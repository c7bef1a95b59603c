"""A commit that a host repeats is acknowledged only if its own version has all its rows."""

import numpy as np
import pytest

from dpu_agent.cluster.protocol.limits import NEVER
from dpu_agent.conversations.writes import Writes
from kvlane.control.conversations import blocks_message
from kvlane.control.v1.conversations_pb2 import WriteConversationRequest
from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import ADDRESSES, CHAT
from tests.world.agents.chats import commit_rows
from tests.world.machine import key_rows

pytestmark = pytest.mark.slow


def overwrite(agent, token, **fields):
    request = WriteConversationRequest(
        conversation=CHAT.named,
        blocks=blocks_message(CHAT.blocks([token])),
        overwrites=True,
        commit_id=token,
        **fields,
    )
    return agent.loop.wait_for(commit_rows(agent, request, holds=False))


@pytest.mark.parametrize("versions", [1, 2])
def test_a_repeated_commit_whose_rows_are_lost_is_refused(versions, new_cluster, monkeypatch):
    agent, confirm = new_cluster(ADDRESSES, copies=2).start(3)[0].agent, Writes._confirm

    async def lose_the_rows(self, draft, request):
        record = await confirm(self, draft, request)
        await self._blocks.delete_older(key_rows([request.blocks.keys[0]]), np.array([NEVER]))
        return record

    for token in range(1, versions + 1):
        overwrite(agent, token, draft=token)
    assert overwrite(agent, 1, draft=3, repeated_tokens=1).versions[-1].number == 1
    monkeypatch.setattr(Writes, "_confirm", lose_the_rows)
    with pytest.raises(ConversationUnavailableError, match="rows were lost"):
        overwrite(agent, 1, draft=4, repeated_tokens=1)

"""A held conversation without replicas stays on SSDs."""

import pytest

from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.clusters import cluster_of, files_in
from tests.support.conversations.chats import heard, host, say


@pytest.mark.slow
def test_a_node_without_ssds_takes_no_held_conversation_from_one_with_them(tmp_path):
    with cluster_of(0, "--set=cluster.network=local") as cluster:
        lasting, volatile = cluster.add(*files_in(tmp_path / "files")), cluster.add()
        cluster.settle()
        with host(lasting) as first, host(volatile) as second:
            said = say(chat := first.conversation("a"), 0, 40)
            chat.hold(3600)
            other = second.conversation("a")
            assert heard(other) == said
            with pytest.raises(ConversationUnavailableError, match="write it at a node with SSDs"):
                say(other, 1, 40)
            said += say(chat, 2, 40)
            assert heard(second.conversation("a")) == said
            chat.hold(0)
            other = second.conversation("a")
            assert heard(other) == said
            said += say(other, 3, 40)
            assert heard(chat) == said

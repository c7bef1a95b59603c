"""A policy and the audit log cover conversations as they cover blocks."""

import pytest

from host_driver import ConversationClient, errors
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from tests.support.agent.secured_agent import HOST, SecuredAgent
from tests.support.conversations.chats import chain, heard, say


def test_identities_reach_only_their_conversations_and_each_change_is_audited(tmp_path):
    with SecuredAgent(tmp_path) as agent, agent.connect("ann") as ann, agent.connect("bob") as bob:
        root, as_bob = (
            ConversationClient(agent.control, tls_directory=tmp_path / who)
            for who in ("root", "bob")
        )
        said = say(chat := ann.conversation('a "name"'), 0, 21) + say(chat, 1, 300)
        chat.hold(600)
        say(own := bob.conversation("b"), 2, 21)
        assert [each.name for each in as_bob.find().conversations] == ["b"]
        assert not bob.stats().conversations
        with pytest.raises(errors.ConversationNotFoundError):
            as_bob.hold('a "name"', 0)
        for drop in own.drop, lambda: as_bob.drop("b"):
            with pytest.raises(errors.PermissionDeniedError, match="may not delete"):
                drop()
        borrowed = {"name": "b", "session": ann._switch.session._opened.name, "scope": bytes(16)}
        for method in "ReadConversation", "FetchConversation":
            request = getattr(messages, f"{method}Request")(conversation=borrowed)
            with agent.client("bob") as control, pytest.raises(errors.PermissionDeniedError):
                control.conversations(method, request)
        anns_key = bytes(chain(ann, said)[0])
        assert chat._calls.fetch([anns_key])
        assert not chat._calls.fetch([bytes(32)])
        assert not own._calls.fetch([anns_key])
        for keys in [], [b"short"], [bytes(32)] * (MAX_KEYS_PER_CAPSULE + 1):
            with pytest.raises(errors.ConfigError, match="send"):
                chat._calls.fetch(keys)
        assert heard(chat) == said
        root.drop('a "name"')
        assert not ann.exist(chain(ann, said)).any()

        target = 'ann: a "name"'
        for action in ("Commit", "Hold", "Read"):
            agent.await_record(identity=f"{HOST}ann", action=f"{action}Conversation", target=target)
        agent.await_record(identity=f"{HOST}root", action="DropConversation", outcome="ok")
        agent.await_record(
            identity=f"{HOST}bob", action="DropConversation", outcome="permission_denied"
        )

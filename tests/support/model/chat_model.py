"""The model test's conversations: real ones beside lists of what their commits have promised.

- A read gives the rows of the version's tokens, whole unless its data key is destroyed.
- Full files may cut a conversation that is not held. A read then gives a right prefix.
- A stale writer is refused. A dropped conversation stays dropped, and a hold stays.
- A hold keeps the version that has asked for it, beside the last ones.
- No file holds plain tokens of a tenant that encrypts.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from unittest.mock import patch

import numpy as np
import pytest

from host_driver import ConversationClient, errors
from host_driver.conversations.calls import ConversationCalls
from kvlane.control.conversations import commit_id_for
from tests.support.conversations.chats import lose_answer, rows_for
from tests.support.waiting import wait_until

VERSIONS, NAMES = 3, ("a", "b/c", "d")
SECRET_TOKEN = int.from_bytes(b"s3cr", "little")
SECRET_TOKENS = b"s3cr" * 3
CHAT_CALLS = ("talk", "talk", "talk", "talk_stale", "go_back", "fork", "hold", "drop", "hear")
CHAT_CALLS += ("talk_held",)
ROW_BYTES = 128


@dataclass
class Chat:
    versions: dict[int, list[int] | None] = field(default_factory=dict)
    """The tokens of each kept version; None after their data key is destroyed."""
    is_held: bool = False
    asking: int = 0
    """The number of the last version that has asked for the hold."""

    def add(self, number, tokens):
        assert number == max(self.versions, default=0) + 1
        self.versions[number] = tokens
        for old in list(self.versions)[:-VERSIONS]:
            if not (self.is_held and old == self.asking):
                del self.versions[old]

    def hold(self, real, ttl_s):
        """The rows of a destroyed data key may be gone. The hold then says so, and stays."""
        with suppress(*[errors.ConversationUnavailableError] * (self.newest is None)):
            real.hold(ttl_s)

    @property
    def newest(self):
        return self.versions[max(self.versions)] if self.versions else []


class ChatSteps:
    """The steps of a ``Story`` that concern conversations. All members run during them."""

    def _chat(self):
        member, host, _ = self._choose()
        name = self._rng.choice(NAMES)
        self.told[-1] += f" {name}"
        return member.dpu(host), host, name, self._chats.setdefault((host, name), Chat())

    def _say(self, real, host):
        tokens = [SECRET_TOKEN] * 3 * bool(host.tenant)
        tokens += self._rng.choices(range(2), k=self._rng.choice((1, 5, 16, 40)))
        real.append(tokens, rows_for(tokens, ROW_BYTES))
        return tokens

    def talk(self):
        """Commit appends, sometimes after a rewind or twice, and leave others uncommitted."""
        dpu, host, name, chat = self._chat()
        real, kept = dpu.conversation(name, increment_tokens=20), chat.newest or []
        if len(kept) > 150 or self._rng.random() < 0.2:
            real.rewind(len(kept := kept[: self._rng.randint(0, len(kept))]))
        said = kept + self._say(real, host) + self._say(real, host)
        if len(said) % 3 == 0:
            lose_answer(real)
        chat.add(real.commit(), said)
        self._say(real, host)

    def talk_held(self):
        """Commit a version that asks for the hold, and then enough others to push it out."""
        dpu, host, name, chat = self._chat()
        real, write = dpu.conversation(name), ConversationCalls.write
        chat.hold(real, 3600)
        chat.is_held, chat.asking = True, max(chat.versions, default=0) + 1
        asking = {"commit_id": commit_id_for("")}

        def write_asking(calls, blocks, **fields):
            return write(calls, blocks, **fields | asking)

        if chat.newest is None:
            real.rewind(0)
        said = (chat.newest or []) + self._say(real, host)
        with patch.object(ConversationCalls, "write", write_asking):
            chat.add(real.commit(), said)
        for _ in range(VERSIONS):
            real.rewind(0)
            said = self._say(real, host)
            chat.add(real.commit(), said)

    def talk_stale(self):
        dpu, host, name, chat = self._chat()
        late = self._rng.choice(self._running()).dpu(host).conversation(name)
        said = (chat.newest or []) + self._say(real := dpu.conversation(name), host)
        chat.add(real.commit(), said)
        self._say(late, host)
        with pytest.raises(errors.StaleVersionError):
            late.commit()

    def go_back(self):
        dpu, _, name, chat = self._chat()
        if chat.versions:
            number = self._rng.choice(list(chat.versions))
            chat.add(dpu.conversation(name).revert(number), chat.versions[number])

    def fork(self):
        dpu, host, name, chat = self._chat()
        new = self._chats.setdefault((host, new_name := self._rng.choice(NAMES)), Chat())
        if chat.versions and (new.versions or new.is_held):
            with pytest.raises(errors.ConversationExistsError):
                dpu.conversation(name).fork(new_name)
        elif chat.versions:
            number = self._rng.choice(list(chat.versions))
            new.add(dpu.conversation(name).fork(new_name, number).version, chat.versions[number])

    def hold(self):
        dpu, _, name, chat = self._chat()
        chat.is_held = not (chat.is_held and chat.versions)
        chat.hold(dpu.conversation(name), 3600 * chat.is_held)
        dpu.conversation(name).prefetch()

    def drop(self):
        dpu, host, name, _ = self._chat()
        dpu.conversation(name).drop()
        del self._chats[host, name]

    def hear(self):
        dpu, _, name, chat = self._chat()
        self._check_chat(dpu, name, chat)

    def _check_chat(self, dpu, name, chat):
        real = dpu.conversation(name)
        assert list(real.versions()) == list(chat.versions), f"{name} has other versions"
        for number, said in chat.versions.items():
            if said is not None:  # another member's blocks may come too late
                wait_until(lambda number=number: real.read(number).is_whole)
            tokens, rows = real.read(number)
            assert tokens.tolist() == (said or []), f"version {number} of {name} has other tokens"
            assert rows.tobytes() == rows_for(np.array(said or []), ROW_BYTES).tobytes()
            self.counts["versions read"] += 1

    def _check_chats(self):
        member = self._rng.choice(self._members)
        for (host, name), chat in self._chats.items():
            self._check_chat(member.dpu(host), name, chat)
        found = ConversationClient(member.agent.control).find().conversations
        wanted = [(h.namespace, n, c.is_held) for (h, n), c in self._chats.items() if c != Chat()]
        assert sorted((e.namespace, e.name, bool(e.leases)) for e in found) == sorted(wanted)

    def _drop_cut_chats(self):
        """Drop the conversations that a flood has cut, so that all others must stay whole."""
        for (host, name), chat in list(self._chats.items()):
            if chat.is_held:
                continue
            real = self._members[0].dpu(host).conversation(name)
            is_cut = False
            for number, said in chat.versions.items():
                tokens, rows = real.read(number)
                assert tokens.tolist() == (said or [])[: len(tokens)], f"{name} has other tokens"
                assert rows.tobytes() == rows_for(tokens, ROW_BYTES).tobytes()
                is_cut |= len(tokens) < len(said or [])
            if is_cut:
                self.counts["conversations cut"] += 1
                real.drop()
                del self._chats[host, name]

    def _destroy_chats(self, host):
        for (its, _), chat in self._chats.items():
            if its == host:
                chat.versions = dict.fromkeys(chat.versions)

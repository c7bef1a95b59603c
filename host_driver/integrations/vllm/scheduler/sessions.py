"""Makes each ended request a version of its session's conversation, and follows its hints.

The workers store the blocks as for any request. The conversation only lists them, without tokens.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from hashlib import blake2b
from itertools import compress
from threading import BoundedSemaphore
from typing import Any, NamedTuple

from host_driver.conversations.calls import ConversationCalls
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.key_batches import keys_by_root
from host_driver.integrations.vllm.protocol.groups import FULL, CacheGroups, Ends
from host_driver.integrations.vllm.scheduler.lookup import Names
from kvlane.control.conversations import ListedBlock, require_name, ttl_ms_of
from kvlane.customers import customer_id, customer_label
from kvlane.errors import ConfigError
from kvlane.keys import key_names
from kvlane.limits import (
    MAX_CONVERSATION_NAME_CHARS,
    MAX_ENGINE_HOLD_S,
    MAX_LEASES,
    MAX_WAITING_COMMITS,
)

_DEFAULT_TTL_S = 300
_DIGEST_BYTES = 12
_ENDS_IN_DIGEST = re.compile(rf"~[0-9a-f]{{{2 * _DIGEST_BYTES}}}\Z")
_logger = logging.getLogger(__name__)

RootBytes = Sequence[Mapping[bytes, int]]
"""For each group, the root keys that a link can see, and the length of the blocks under each."""


class Lease(NamedTuple):
    """One hint. An empty name is the plain hold, and a time of 0 releases."""

    name: str
    ttl_s: float


def conversation_name(name: str, cache_salt: str | None = None, salt: str = "") -> str:
    """Return the conversation of a client's name, which no other ``cache_salt`` can reach.

    ``salt`` is the engine's setting. A name that is cut, or that looks like another client's, gets
    the digest too.
    """
    if not (cache_salt or len(name) > MAX_CONVERSATION_NAME_CHARS or _ENDS_IN_DIGEST.search(name)):
        return name
    parts = ascii((salt, cache_salt or "", name)).encode()
    suffix = "~" + blake2b(parts, digest_size=_DIGEST_BYTES, person=b"kvlane session").hexdigest()
    return name[: MAX_CONVERSATION_NAME_CHARS - len(suffix)] + suffix


def leases_of(request: Any, max_hold_s: float = MAX_ENGINE_HOLD_S) -> list[Lease]:
    """Read ``kv_transfer_params`` and ``kv_hints``; raise ``ConfigError`` for an invalid hint."""
    params, payloads = getattr(request, "kv_transfer_params", None), []
    if isinstance(params, Mapping) and "kvlane" in params:
        if not isinstance(own := params["kvlane"], Mapping) or own.keys() - {"ttl_s", "lease_id"}:
            raise ConfigError("kv_transfer_params.kvlane is invalid; pass ttl_s and lease_id")
        if own.get("ttl_s") is None and not own.get("lease_id"):
            raise ConfigError("kv_transfer_params.kvlane asks for nothing; pass ttl_s or lease_id")
        payloads.append({"lease_id": "", **own})
    for action in getattr(getattr(request, "kv_hints", None), "actions", ()):
        is_known = action.action_version.partition(".")[0] == "1"
        if is_known and action.action_type in ("cpu.retain", "cpu.release"):
            require_name(action.payload.get("lease_id"), "lease_id")
            payloads.append(
                action.payload | {"ttl_s": 0} if "release" in action.action_type else action.payload
            )
    if payloads and not max_hold_s:
        raise ConfigError("clients may not hold; set max_hold_s in kv_connector_extra_config")
    if len(payloads) > MAX_LEASES:  # each costs a commit
        raise ConfigError(f"a request has {len(payloads)} hints; pass {MAX_LEASES} at most")
    leases = []
    for payload in payloads:
        name, ttl_s = payload["lease_id"], payload.get("ttl_s")
        require_name("-" if name == "" else name, "lease_id")
        ttl_s = _DEFAULT_TTL_S if ttl_s is None else ttl_s
        is_number = isinstance(ttl_s, int | float) and not isinstance(ttl_s, bool)
        leases.append(Lease(name, ttl_ms_of(min(ttl_s, max_hold_s) if is_number else ttl_s) / 1000))
    return leases


class SessionConversations:
    """A thread makes the calls, so the scheduler never waits. A failed call loses its version."""

    def __init__(
        self,
        links: Sequence[tuple[AgentLink, RootBytes]],
        groups: CacheGroups,
        *,
        salt: str = "",
        max_hold_s: float = 0,
        customers_of: str | None = None,
    ) -> None:
        """``customers_of`` is the engine's tenant, if its requests' salts name customers."""
        self._links, self._groups = links, groups
        self._salt, self._max_hold_s, self._customers_of = salt, max_hold_s, customers_of
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="kvlane-sessions")
        self._room, self._has_warned = BoundedSemaphore(MAX_WAITING_COMMITS), False

    def end_turn(self, request: Any, names: Names, tokens: int, ends: Iterable[int]) -> None:
        """Commit the stored ``tokens`` of a request; a next turn may go on at one of ``ends``."""
        session = getattr(request, "session_id", None)
        try:
            if session:
                require_name(session, "session_id")
        except ConfigError as error:
            self._warn(error)
            return
        try:
            leases = leases_of(request, self._max_hold_s)
        except ConfigError as error:
            self._warn(error)
            leases = []
        if not session and not all(lease.name for lease in leases):
            self._warn("a hold needs a session_id or a lease_id")  # or none can find it again
            leases = [lease for lease in leases if lease.name]
        if not (session or leases):
            return
        named = partial(self._name_of, getattr(request, "cache_salt", None))
        holds = [(named(session or f"lease/{lease.name}"), lease) for lease in leases]
        if self._room.acquire(blocking=False):
            turn = self._thread.submit(
                self._commit, session and named(session), holds, names, tokens, {*ends, tokens}
            )
            turn.add_done_callback(lambda _: self._room.release())
        else:
            self._warn("too many commits wait for the agent")

    def close(self) -> None:
        """Finish the waiting commits."""
        self._thread.shutdown()

    def _name_of(self, cache_salt: str | None, name: str) -> str:
        """An erasure finds a customer's conversations by the label at their start."""
        if cache_salt and self._customers_of is not None:
            name = f"{customer_label(customer_id(self._customers_of, cache_salt))}/{name}"
        return conversation_name(name, cache_salt, self._salt)

    def _warn(self, cause: object) -> None:
        if not self._has_warned:  # clients choose the hints, and must not fill the log
            self._has_warned = True
            _logger.warning("kvlane: a request's session or hint is ignored: %s", cause)

    def _commit(
        self,
        session: str | None,
        holds: list[tuple[str, Lease]],
        names: Names,
        tokens: int,
        ends: set[int],
    ) -> None:
        is_held = any(lease.ttl_s for _, lease in holds)
        is_written = is_held or bool(session)
        try:
            for link, roots in self._links:
                blocks = self._blocks(link, roots, names, tokens, ends) if is_written else []
                if session and not is_held:
                    link.converse(session, partial(ConversationCalls.overwrite, blocks=blocks), 0)
                for name, lease in holds:
                    link.converse(name, partial(_follow, lease=lease, blocks=blocks), None)
        except Exception:
            _logger.exception("kvlane: a session was not committed")

    def _blocks(
        self,
        link: AgentLink,
        roots: RootBytes,
        names: Names,
        tokens: int,
        ends: set[int],
    ) -> list[ListedBlock]:
        """List full attention by position, so that turns share a prefix, and then the rest."""
        full, rest, step = list[ListedBlock](), dict[bytes, ListedBlock](), self._groups.hit_tokens
        for at, group in enumerate(self._groups.each):
            size, own = group.block_tokens, [tokens] if group.kind == FULL else sorted(ends)
            for end in own:
                needed = group.needed(
                    end if group.kind == FULL else min(end, tokens) // step * step
                )
                chains = keys_by_root(list(roots[at]), names(at, needed))
                for keys, length in zip(chains, roots[at].values(), strict=True):
                    for position, key in zip(needed, key_names(keys), strict=True):
                        if group.kind == FULL:
                            full.append(ListedBlock(key, position * size, size, length))
                        else:
                            rest[key] = ListedBlock(key, tokens - 1, 1, length)
            partial_ends = Ends([end for end in ends if end % step and end <= tokens])
            if self._groups.has_partial_hits and partial_ends.tokens:
                chains = keys_by_root(list(roots[at]), names(at, partial_ends))
                for keys, length in zip(chains, roots[at].values(), strict=True):
                    for key in key_names(keys):
                        rest[key] = ListedBlock(key, tokens - 1, 1, length)
        full.sort(key=lambda block: block.end)
        return [*full, *compress(rest.values(), link.check(list(rest)))]


def _follow(calls: ConversationCalls, lease: Lease, blocks: Sequence[ListedBlock]) -> None:
    """Release a lease, or commit a version for it to keep."""
    if lease.ttl_s:
        calls.overwrite_and_hold(blocks, lease.ttl_s, lease.name)
    else:
        calls.hold(0, lease.name)

"""``kvlane.control.v1.ConversationService``: checks each request and the caller's permission."""

# The names of the methods are those of the generated base class.
# ruff: noqa: N802

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from itertools import compress
from typing import Any

import grpc

from dpu_agent.base.tenant_names import names_of, tenant_of
from dpu_agent.control.gate import caller_identity
from dpu_agent.control.service import AgentService, Context, errors_as_status
from dpu_agent.conversations.caller import SessionCaller
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.ledger import new_record
from dpu_agent.conversations.members import out_of_reach, unconfirmed_drop
from dpu_agent.conversations.parcels import copy_id
from dpu_agent.conversations.writes import Writes
from dpu_agent.core.agent import Agent
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.security.policy import DELETE, READ, WRITE
from dpu_agent.tiers.lower_tier import key_rows
from kvlane import errors, limits
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationCall
from kvlane.control.conversations import ID_BYTES, conversation_id, require_name, ttl_ms_of
from kvlane.control.convert import parse_session_name
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.control.v1 import conversations_pb2_grpc

_NEEDS = {"hold": WRITE, "prefetch": READ, "fork": WRITE, "revert": WRITE, "drop": DELETE}


class ConversationService(conversations_pb2_grpc.ConversationServiceServicer):
    """conversations.proto says what each method does."""

    def __init__(
        self, agent: Agent, keeper: Keeper, fairness: Fairness, wall_ms: Callable[[], int]
    ) -> None:
        self._wall_ms = wall_ms
        self._agent, self._keeper, self._guard = agent, keeper, agent.guard
        self._fairness, self._writes = fairness, Writes(keeper)
        self._calls: set[asyncio.Task[Any]] = set()

    def add_to(self, server: grpc.aio.Server, _agent: AgentService) -> str:
        """Serve beside the agent's service, and return this one's name."""
        conversations_pb2_grpc.add_ConversationServiceServicer_to_server(self, server)  # type: ignore[no-untyped-call]
        return str(messages.DESCRIPTOR.services_by_name["ConversationService"].full_name)

    async def stop(self) -> None:
        """End the calls under way."""
        while calls := [call for call in self._calls if call.cancel()]:
            await asyncio.wait(calls, timeout=0.1)

    async def _serve[T](self, work: Coroutine[Any, Any, T], context: Context) -> T:
        """Finish a call even if its client leaves, so that no change stops halfway."""
        self._calls.add(call := asyncio.create_task(work))
        call.add_done_callback(self._end)
        async with errors_as_status(context):
            return await asyncio.shield(call)

    def _end(self, call: asyncio.Task[Any]) -> None:
        self._calls.discard(call)
        error = None if call.cancelled() else call.exception()
        self._agent.refused.note_call(error)
        if isinstance(error, errors.OverQuotaError):
            self._keeper.ledger.counts["refused_holds_total"] += 1

    async def ReadConversation(
        self, request: messages.ReadConversationRequest, context: Context
    ) -> messages.ReadConversationResponse:
        """List a version's blocks and tokens."""
        answer = await self._serve(self._read(request), context)
        if not request.last_tokens:  # only a read of all blocks is followed by their RETRIEVE
            sizes = compress(answer.blocks.counts, answer.blocks.lengths)
            self._agent.expect_blocks(parse_session_name(request.conversation.session), sizes)
        return answer

    async def FetchConversation(
        self, request: messages.FetchConversationRequest, context: Context
    ) -> messages.FetchConversationResponse:
        """Copy the blocks that a RETRIEVE has missed from other members."""
        return await self._serve(self._fetch(request), context)

    async def WriteConversation(
        self, request: messages.WriteConversationRequest, context: Context
    ) -> messages.WriteConversationResponse:
        """Continue or commit a draft."""
        return await self._serve(self._write(request), context)

    async def FindConversations(
        self, request: messages.FindConversationsRequest, context: Context
    ) -> messages.FindConversationsResponse:
        """Return a page of conversations."""
        return await self._serve(self._find(request, caller_identity()), context)

    async def ChangeConversation(
        self, request: messages.ChangeConversationRequest, context: Context
    ) -> messages.ChangeConversationResponse:
        """Change a session's conversation, or those of a tenant's namespaces."""
        return await self._serve(self._change(request, caller_identity()), context)

    def _may(self, identity: str, operation: str, namespace: str) -> bool:
        policy = self._guard.policy
        return operation in policy.operations(identity, namespace) or policy.administers(identity)

    def _caller(
        self, named: messages.ConversationName, operation: str
    ) -> tuple[SessionCaller, bytes]:
        """Return the session, which the gate has found to be the caller's own, and the id."""
        require_name(named.name)
        if len(named.scope) != ID_BYTES:
            raise errors.ConfigError(f"the scope has {len(named.scope)} bytes; send {ID_BYTES}")
        namespace, owner, pipeline = self._agent.session_of(
            session := parse_session_name(named.session)
        )
        terms = self._guard.terms_of(applicant := self._guard.sessions[session])
        if operation not in self._guard.policy.operations(applicant.identity, namespace):
            raise _denied(applicant.identity, operation, namespace)
        isolation = self._fairness.key_rules.isolation_of(terms)
        period = terms.max_age_s and self._wall_ms() // 1000 // terms.max_age_s
        caller = SessionCaller(
            session,
            namespace,
            owner,
            pipeline,
            isolation,
            terms.max_age_s,
            period,
            self._keeper.blocks.ages,
        )
        return caller, conversation_id(namespace, named.scope, named.name)

    async def _locate(
        self, named: messages.ConversationName, operation: str
    ) -> tuple[SessionCaller, bytes]:
        """Do as ``_caller``. A conversation of release 0.4.0 gives ``named`` its period's scope."""
        keeper, (caller, conversation) = self._keeper, self._caller(named, operation)
        if not caller.max_age_s or await keeper.load(conversation):
            return caller, conversation
        scope = caller.period_scope(named.scope)
        former = conversation_id(caller.namespace, scope, named.name)
        is_here = await keeper.load(former) or await keeper.load(copy_id(former))
        if is_here or await keeper.members.record_elsewhere(former + copy_id(former)):
            named.scope, conversation = scope, former
        return caller, conversation

    async def _read(
        self, request: messages.ReadConversationRequest
    ) -> messages.ReadConversationResponse:
        caller, conversation = await self._locate(request.conversation, READ)
        while (response := await self._keeper.read(conversation, request)) is None:
            call = ConversationCall(id=conversation, read=request)
            answer, unheard = await self._keeper.members.forward(call)
            if answer is None:
                return messages.ReadConversationResponse(unheard=unheard)
            if answer.has:
                response = answer.read
                break
        if caller.pipeline.cipher is None:
            caller.open_tokens(response.blocks)  # it raises if another member has encrypted them
        else:
            await asyncio.to_thread(caller.open_tokens, response.blocks)
        return response

    async def _fetch(
        self, request: messages.FetchConversationRequest
    ) -> messages.FetchConversationResponse:
        caller, _ = self._caller(request.conversation, READ)
        if not 0 < len(request.keys) <= limits.MAX_KEYS_PER_CAPSULE:
            raise errors.ConfigError(
                f"the request has {len(request.keys)} keys; send 1 to {limits.MAX_KEYS_PER_CAPSULE}"
            )
        blocks = self._keeper.blocks
        keys = key_rows(caller.stored_keys(request.keys[: blocks.piece_blocks]))
        stuck = await self._keeper.members.fetch(keys, caller.namespace)
        if keys[0].tobytes() in stuck:
            raise errors.ConversationUnavailableError(
                "the conversation's rows find no room here, or a node that may have them does "
                "not answer; call again"
            )
        return messages.FetchConversationResponse(
            has_first=blocks.is_readable(keys[:1]).all().item()
        )

    async def _write(
        self, request: messages.WriteConversationRequest
    ) -> messages.WriteConversationResponse:
        caller, _ = await self._locate(request.conversation, WRITE)
        keys, sources = request.blocks.keys, request.join.sources
        if len(keys) > limits.MAX_WRITTEN_BLOCKS or len(sources) > limits.MAX_JOINED_BLOCKS:
            raise errors.ConfigError(
                f"the request has too many blocks; send {limits.MAX_WRITTEN_BLOCKS} at most"
            )
        if request.HasField("join"):
            await self._prepare_join(caller, request)
        return await self._writes.write(caller, request)

    async def _prepare_join(
        self, caller: SessionCaller, request: messages.WriteConversationRequest
    ) -> None:
        """A join stores a block, so it meets the checks of a STORE."""
        agent, fairness, blocks = self._agent, self._fairness, request.blocks
        if not (blocks.keys and blocks.lengths and blocks.lengths[0] and request.join.sources):
            raise errors.ConfigError("the join has no block or no source; send both")
        nbytes = (
            caller.pipeline.bound(blocks.lengths[0]) if caller.pipeline.text else blocks.lengths[0]
        )
        if nbytes > agent.max_block_bytes:
            raise errors.ConfigError(
                f"a block has {nbytes} bytes, and the limit is {agent.max_block_bytes}; raise the "
                f"agent's store.block_bytes, or lower block_tokens"
            )
        tenant = tenant_of(caller.namespace, fairness.tenants)
        if 0 < fairness.limits_of(tenant).stored_bytes <= fairness.stored_bytes(tenant):
            raise errors.OverQuotaError(f"tenant {tenant!r} is at its stored_bytes; delete blocks")
        if agent.purge is not None:
            await agent.purge(key_rows(caller.stored_keys(blocks.keys[:1])))

    async def _find(
        self, request: messages.FindConversationsRequest, identity: str
    ) -> messages.FindConversationsResponse:
        for text in filter(None, (request.conversation.name, request.conversation.tenant)):
            require_name(text, "the name or tenant")
        await self._agent.await_admission()  # calls by name have no session
        others, unheard = await self._keeper.members.find(ConversationCall(find=request))
        found = sorted([*others, *await self._keeper.find(request)], key=lambda each: each.id)
        page = found[: limits.CONVERSATIONS_PER_PAGE]
        now_ms = self._keeper.now_ms()
        left = [each for each in page if not self._keeper.ages.is_over(each, now_ms)]
        return messages.FindConversationsResponse(
            conversations=[each for each in left if self._may(identity, READ, each.namespace)],
            next=page[-1].id if len(page) == limits.CONVERSATIONS_PER_PAGE else b"",
            unheard=unheard,
        )

    async def _change(
        self, request: messages.ChangeConversationRequest, identity: str
    ) -> messages.ChangeConversationResponse:
        named, kind = request.conversation, request.WhichOneof("change")
        if kind is None or getattr(request, kind) is False:
            raise errors.ConfigError("the request has no change; set one")
        ttl_ms_of(request.hold.ttl_ms / 1000)
        require_name(request.hold.lease or "-", "a lease's name")
        require_name(request.fork.name if kind == "fork" else named.name)
        if named.session:
            caller, conversation = await self._locate(named, _NEEDS[kind])
            changed = [await self._change_one(conversation, request, caller)]
        else:
            changed = await self._change_by_name(request, identity, _NEEDS[kind])
        return messages.ChangeConversationResponse(conversations=filter(None, changed))

    async def _change_by_name(
        self, request: messages.ChangeConversationRequest, identity: str, operation: str
    ) -> list[messages.Conversation | None]:
        """Change a name in all namespaces of its tenant, also if one of them is unavailable."""
        ids, unheard = await self._ids_of(request.conversation, identity, operation)
        changed, failures = [], []
        for conversation in ids:
            try:
                changed.append(await self._change_one(conversation, request, None))
            except errors.ConversationUnavailableError as error:
                failures.append(error)
        if failures:
            raise failures[0]
        if request.drop and unheard:
            raise unconfirmed_drop(unheard)
        return changed

    async def _ids_of(
        self, named: messages.ConversationName, identity: str, operation: str
    ) -> tuple[list[bytes], list[str]]:
        """Return the conversations with a name, and the unheard members, which may have more."""
        require_name(named.name)
        request = messages.FindConversationsRequest(conversation=named)
        found: list[messages.Conversation] = []
        unheard: list[str] = []
        while True:
            found += (page := await self._find(request, identity)).conversations
            unheard = unheard or list(page.unheard)
            if not page.next:
                break
            request.after = page.next
        if not found:
            raise _not_found(named.name, unheard)
        tenants = sorted({names_of(each.namespace)[-1] for each in found})
        if len(tenants) > 1:
            raise errors.ConfigError(
                f"{tenants[0]!r} and {tenants[1]!r} both have {named.name!r}; name the tenant"
            )
        for each in found:
            if not self._may(identity, operation, each.namespace):
                raise _denied(identity, operation, each.namespace)
        return list(dict.fromkeys(each.id for each in found)), unheard

    async def _change_one(
        self,
        conversation: bytes,
        request: messages.ChangeConversationRequest,
        caller: SessionCaller | None,
    ) -> messages.Conversation | None:
        keeper, named = self._keeper, request.conversation
        while (changed := await keeper.change(conversation, request)) is None:
            answer, unheard = await keeper.members.forward(
                ConversationCall(id=conversation, change=request)
            )
            may_begin = answer is None and caller is not None and request.hold.ttl_ms
            if may_begin and unheard and await keeper.members.is_uncommitted(conversation):
                unheard = []
            if answer is not None:
                if answer.has:
                    return answer.conversations[0]
            elif unheard or request.WhichOneof("change") in ("fork", "revert"):
                raise _not_found(named.name, unheard)
            elif caller is None or not request.hold.ttl_ms:
                if request.drop:  # it may have drafts, and a head in etcd
                    await keeper.drop(messages.ConversationRecord(facts={"id": conversation}))
                return None
            else:  # a hold may come before the first commit
                async with keeper.members.alone_with(conversation, takes=False) as found:
                    if not (found.is_elsewhere or await keeper.load(conversation)):
                        await keeper.run(keeper.ledger.require_room)
                        record = new_record(
                            caller.namespace, named.scope, named.name, self._keeper.now_ms()
                        )
                        await keeper.hold(record, request.hold)
                        return keeper.shown(record)
        return changed


def _denied(identity: str, operation: str, namespace: str) -> errors.KvlaneError:
    return errors.PermissionDeniedError(
        f"{identity} may not {operation} in namespace {namespace!r}; grant it in the agent's policy"
    )


def _not_found(name: str, unheard: Sequence[str]) -> errors.KvlaneError:
    if unheard:
        return out_of_reach(name, unheard)
    return errors.ConversationNotFoundError(
        f"conversation {name!r} does not exist; see `kvlane conversations list`"
    )

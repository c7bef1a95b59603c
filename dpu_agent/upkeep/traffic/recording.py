"""``kvlane.control.v1.TrafficService``: the lookups of all lanes, with ids for their keys."""

# The name of the method is that of the generated base class.
# ruff: noqa: N802

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence

import grpc
import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.control.service import AgentService, Context, errors_as_status
from dpu_agent.core.feature import AgentParts
from dpu_agent.data.counting import Words
from dpu_agent.data.sampling.key_ring import KeyRing
from dpu_agent.data.sampling.rings import LOOKUP_WORDS
from dpu_agent.tenants.sources import Sources, source_of
from kvlane.control.conversations import require_name
from kvlane.control.v1 import traffic_pb2 as messages
from kvlane.control.v1 import traffic_pb2_grpc
from kvlane.errors import CapacityError, ConfigError
from kvlane.limits import MAX_RECORDING_S, RECORDING_RING_BYTES

_TAKE_EVERY_S, _TELL_EVERY_S = 0.02, 0.25
_ID_BITS = 53
"""JavaScript and jq read larger numbers inexactly."""
_SECRET_BYTES = 16


class LookupCoder:
    """Turns a ring's words into a response. Its secret ends with the recording."""

    def __init__(self, sources: Sources, tenant: str, secret: bytes, start_ns: int) -> None:
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

        self._sources = sources
        self._tenant = tenant
        self._start_ns = start_ns
        # One AES block is a pseudorandom function of a fingerprint.
        self._cipher = Cipher(algorithms.AES(secret), modes.ECB()).encryptor()

    def response_of(self, words: Words) -> messages.RecordResponse:
        """Describe the lookups of the tenant, or of all."""
        places = np.flatnonzero(words < 0)[:, np.newaxis] + np.arange(LOOKUP_WORDS)
        complements, times_ns, sessions, owners, opcodes = words[places].T
        distinct, of_lookup = np.unique(owners, return_inverse=True)
        block_tokens = np.array([*map(self._block_tokens, distinct.tolist())], np.int64)[of_lookup]
        is_kept = block_tokens >= 0
        fingerprints = np.delete(words, places.ravel())[np.repeat(is_kept, ~complements)]
        return messages.RecordResponse(
            times_us=(np.maximum(times_ns[is_kept] - self._start_ns, 0) // 1000).tolist(),
            sessions=sessions[is_kept].tolist(),
            opcodes=opcodes[is_kept].tolist(),
            block_tokens=block_tokens[is_kept].tolist(),
            key_counts=(~complements[is_kept]).tolist(),
            ids=self._ids_of(fingerprints),
        )

    def _block_tokens(self, owner: int) -> int:
        """Return -1 for another tenant's namespace."""
        namespace = self._sources.namespace_of(source_of(owner))
        if namespace is None:
            return -1 if self._tenant else 0
        is_covered = not self._tenant or self._tenant in names_of(namespace.name)
        return namespace.block_tokens if is_covered else -1

    def _ids_of(self, fingerprints: Words) -> bytes:
        encrypted = self._cipher.update(np.repeat(fingerprints, 2).tobytes())
        ids = np.frombuffer(encrypted, "<u8")[::2] >> np.uint64(64 - _ID_BITS)
        return bytes(ids.astype("<u8"))


class TrafficService(traffic_pb2_grpc.TrafficServiceServicer):
    """traffic.proto says what its method does."""

    def __init__(self, parts: AgentParts) -> None:
        self._parts = parts
        self._recorder: object | None = None

    def add_to(self, server: grpc.aio.Server, _agent: AgentService) -> str:
        """Serve beside the agent's service, and return this one's name."""
        traffic_pb2_grpc.add_TrafficServiceServicer_to_server(self, server)  # type: ignore[no-untyped-call]
        return str(messages.DESCRIPTOR.services_by_name["TrafficService"].full_name)

    async def Record(
        self, request: messages.RecordRequest, context: Context
    ) -> AsyncIterator[messages.RecordResponse]:
        """Stream the lookups until the time is over or the caller leaves."""
        async with errors_as_status(context):
            self._require_possible(request)
        agent, environment = self._parts.agent, self._parts.environment
        self._recorder = context
        # A generator whose reader is cancelled is closed only by the garbage collector.
        context.add_done_callback(lambda _: self._end(context))  # type: ignore[arg-type]
        secret = environment.random.randbytes(_SECRET_BYTES)
        start_ns = environment.now_ns()
        coder = LookupCoder(self._parts.sources, request.tenant, secret, start_ns)
        rings = [KeyRing(RECORDING_RING_BYTES) for _ in agent.lanes.samples]
        await asyncio.shield(agent.lanes.record_into(rings))
        end_s = environment.now_s() + request.duration_ms / 1000
        yield self._progress(rings, 0)
        tell_s = 0.0
        while True:
            now_s = environment.now_s()
            complete_us = (environment.now_ns() - start_ns) // 1000
            for ring in rings:
                if ring.fill:
                    yield coder.response_of(ring.take())
            if now_s >= min(tell_s, end_s):
                tell_s = now_s + _TELL_EVERY_S
                yield self._progress(rings, complete_us)
            if now_s >= end_s:
                self._end(context)
                return
            await asyncio.sleep(_TAKE_EVERY_S)

    def _require_possible(self, request: messages.RecordRequest) -> None:
        if not 0 < request.duration_ms <= 1000 * MAX_RECORDING_S:
            raise ConfigError(f"the duration is out of range; record for up to {MAX_RECORDING_S} s")
        if request.tenant:
            require_name(request.tenant, "the tenant")
        if self._recorder is not None:
            raise CapacityError("the agent is being recorded already; wait until that has ended")

    def _progress(self, rings: Sequence[KeyRing], complete_us: int) -> messages.RecordResponse:
        lowest = max(self._parts.blocks.stores, key=lambda store: store.evictable_blocks)
        return messages.RecordResponse(
            lost_lookups=sum(ring.count("lost") for ring in rings),
            block_bytes=lowest.usual_bytes if lowest.evictable_blocks else 0,
            complete_us=complete_us,
        )

    def _end(self, context: Context) -> None:
        if self._recorder is context:
            self._recorder = None
            self._parts.agent.lanes.record_into(())

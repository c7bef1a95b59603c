"""The guard's rounds: follow the policy and the certificate, and audit rejected packets."""

from __future__ import annotations

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping

from dpu_agent.security.guard import ANONYMOUS, OK, Guard
from dpu_agent.security.policy import parse_policy, read_policy_file
from kvlane.errors import ConfigError

_LOOK_EVERY_S = 0.25
_COUNT_EVERY_S = 1.0
_ITSELF = "agent"
REJECTED = re.compile(
    r"^link_psp_(?!unsent)|remote_access_err|^rx_(runt|icrc|bad|unknown|wrong)"
    r"|^refused_messages_total$|^tcp_\w+_errors$"
)
"""Counters of packets that a NIC or a member has rejected."""
_log = logging.getLogger(__name__)


async def follow_policy(guard: Guard, apply: Callable[[], Awaitable[None]]) -> None:
    """Load the policy file when it has changed and then stood still, and ``apply`` it."""
    path = guard.config.policy_file
    handled: bytes | str = guard.policy_content
    seen = handled
    while path:
        await asyncio.sleep(_LOOK_EVERY_S)
        before, seen = seen, await asyncio.to_thread(_content_or_problem, path)
        if seen != before or seen == handled:
            continue
        handled = seen
        try:
            if isinstance(seen, str):
                raise ConfigError(seen)
            policy = await asyncio.to_thread(parse_policy, seen, path)
        except ConfigError as error:
            guard.policy_problem = str(error)
            _log.error("the former policy stays in force: %s", error)
            guard.note("refused_reloads", _ITSELF, "ReloadPolicy", str(error), "invalid")
        else:
            # If ``apply`` fails, this loop's next start must load any content again.
            guard.policy, guard.policy_content, guard.policy_problem = policy, b"", ""
            await apply()
            guard.policy_content = seen
            _log.info("the changed policy of %s is in force", path)
            guard.note("reloads", _ITSELF, "ReloadPolicy", path, OK)


def _content_or_problem(path: str) -> bytes | str:
    try:
        return read_policy_file(path)
    except ConfigError as error:
        return str(error)


async def follow_certificate(guard: Guard) -> None:
    """Report a replaced, unusable or expired certificate. Handshakes read the files themselves."""
    if (tls := guard.tls) is None:
        return
    known, reported = tls.current(), ""
    while True:
        await asyncio.sleep(_COUNT_EVERY_S)
        files = await asyncio.to_thread(tls.current)
        if files != known:
            guard.note("reloads", _ITSELF, "ReloadCertificate", str(tls.path), OK)
        problem = f"{tls.path}: {files.near_end()}" if files.has_expired else tls.problem
        if problem not in ("", reported):
            guard.note("refused_reloads", _ITSELF, "ReloadCertificate", problem, "invalid")
            if files.has_expired:
                _log.error("%s, so no host can connect; renew it", problem)
        known, reported = files, problem


async def follow_rejections(
    guard: Guard, read: Callable[[], Awaitable[Mapping[str, int]]], audited: Counter[str]
) -> None:
    """Audit the growth of rejection counters, so that a flood costs few records a second.

    ``audited`` has the counts so far, and outlasts a restart of this loop.
    """
    while guard.is_active:
        await asyncio.sleep(_COUNT_EVERY_S)
        now = Counter({name: n for name, n in (await read()).items() if REJECTED.search(name)})
        for name, count in (now - audited).items():
            guard.note("refused_packets", ANONYMOUS, "Receive", name, "rejected", count=count)
        audited.clear()
        audited.update(now)

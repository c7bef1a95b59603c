"""Clears SGLang's pages in the agents, and has SGLang flush its own after any clear.

Until it has, its saves have the former generation, and the link sends none. New requests get a
salt meanwhile, which keeps them from the tree's old pages. The salt cannot replace the flush:
SGLang hashes it into the pages' names, so a salted request shares nothing with other replicas.

The ranks may have different agents, so they tell the first through their process group's store.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from random import SystemRandom
from typing import Any

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.private_parts.sglang import SglangPart, is_server
from host_driver.integrations.releases import SGLANG
from host_driver.integrations.sglang.checksums import group_store
from host_driver.integrations.sglang.retraction import can_retract, has_stages, retract_and_flush
from host_driver.integrations.sglang.weights import server_id
from host_driver.nodes import Nodes
from kvlane.errors import AgentUnreachableError, CapacityError, StorageError

_LONGEST_WAIT_S = 60.0
_RETRY_S = 0.5
_LOOK_EVERY_S = 0.01
_RETURN_S = 2.0
_RETRACT_AGAIN_S = 60.0
_EXCHANGE_EVERY_S = 0.1
_WANTED_KEY = "kvlane/generation"

_logger = logging.getLogger(__name__)


def clear_namespace(link: AgentLink, tls_directory: str, name: str) -> None:
    """Clear a namespace on all nodes, or raise a ``KvlaneError``. Other ranks may go first."""
    if not link.address:
        raise AgentUnreachableError("no agent has answered yet; start it, and clear again")
    until_s = time.monotonic() + _LONGEST_WAIT_S
    while True:
        nodes = Nodes(link.address, tls_directory)
        try:
            nodes.remove("clear namespaces", "", goes_on=False, namespaces=[name])
            break
        except CapacityError:
            if time.monotonic() > until_s:
                raise
        time.sleep(SystemRandom().uniform(0, _RETRY_S))
    if nodes.outcome.is_flawed:
        raise StorageError(" ".join(nodes.outcome.notes))
    until_s = time.monotonic() + _RETURN_S
    while not link.is_up and time.monotonic() < until_s:  # the clear has ended its session
        time.sleep(_LOOK_EVERY_S)


class Flushes:
    """Follows SGLang's radix tree. Create this while SGLang attaches the storage."""

    def __init__(self, told: Callable[[], int]) -> None:
        """``told`` gives the generation from before which no page may stay."""
        self._told = told
        self._generation, self._marked, self._wanted = told(), 0, 0
        """The last is the generation for which some rank has last asked for a flush."""
        self._salt = ""
        self._is_closed = self._is_refused = False
        self._next_retraction_s = self._next_exchange_s = 0.0
        self._is_in_server = is_server()
        if self._is_in_server:
            tree, scheduler = SglangPart.TREE.caller(), SglangPart.SCHEDULER.caller()
            with SGLANG.fitting():
                SglangPart.RESET.wrap(self._reset_and_note, tree)
                SglangPart.CLEAR.wrap(self._clear_and_note, tree)
                SglangPart.ANSWER.wrap(self._correct_and_send, scheduler)
                SglangPart.EXTEND_KEY.wrap(self._extend_and_salt, scheduler)
                self._flush_after_clears(scheduler)

    def generation(self) -> int:
        """Return the number of the last clear from before which the tree has no page."""
        return self._generation if self._is_in_server else self._told()

    def close(self) -> None:
        """Ask for no more flushes."""
        self._is_closed = True

    def _clear_and_note(self, clear: Any) -> bool:
        self._is_refused = not clear()
        return not self._is_refused

    def _correct_and_send(self, send: Any, output: Any, *args: Any, **kwargs: Any) -> None:
        """SGLang ignores the result of a clear, and would answer its request with success."""
        if self._is_refused and isinstance(output, SglangPart.CLEAR_ANSWER.get()):
            output.success = False
        send(output, *args, **kwargs)

    def _reset_and_note(self, reset: Any) -> None:
        told = self._told()
        reset()
        # This rank's link may not have heard of the marked clear yet.
        self._generation, self._salt = max(self._marked, told), ""

    def _extend_and_salt(self, extend: Any, request: Any) -> None:
        """SGLang passes each new request to this method, which may extend its ``extra_key``."""
        extend(request)
        if self._salt:
            request.extra_key = f"{request.extra_key or ''}|{self._salt}"

    def _flush_after_clears(self, scheduler: Any) -> None:
        """All ranks and stages must act in one pass, so the first sends marks among its aborts."""
        abort = SglangPart.ABORT.get()
        secret = f"kvlane {server_id()}"  # no client knows it

        def poll_and_mark(poll: Any) -> list[Any]:
            aborts, own = list(poll()), self._told()
            told = max(own, self._wanted)
            is_due = own > self._generation or self._wanted > self._marked or self._salt
            if is_due and not self._is_closed:
                if self._may_flush(scheduler):
                    aborts.append(abort(rid=f"{secret} flush {told}"))
                elif told > self._marked:
                    aborts.append(abort(rid=f"{secret} salt {told}"))
            return aborts

        def obey_and_process(process: Any, requests: list[Any]) -> Any:
            for each in () if self._is_closed else requests:
                if type(each) is abort and str(each.rid).startswith(secret):
                    *_, action, told = each.rid.split()
                    self._marked, self._salt = int(told), f"{secret} {told}"
                    if action == "flush":
                        self._flush(scheduler)
                    else:
                        _logger.warning(
                            "kvlane: the agent's pages were cleared, so this server shares none "
                            "until it can flush its cache, at the latest when it is idle"
                        )
            self._exchange_wanted()
            return process(requests)

        SglangPart.POLL.wrap(poll_and_mark, scheduler)
        SglangPart.PROCESS.wrap(obey_and_process, scheduler)

    def _exchange_wanted(self) -> None:
        """A rank repeats its request until the flush, because another may overwrite it."""
        if (now_s := time.monotonic()) < self._next_exchange_s or (store := group_store()) is None:
            return
        self._next_exchange_s = now_s + _EXCHANGE_EVERY_S
        if (told := self._told()) > self._generation and not self._is_closed:
            store.set(_WANTED_KEY, str(told))
        self._wanted = store.add(_WANTED_KEY, 0)  # unlike get, this waits for no key

    def _may_flush(self, scheduler: Any) -> bool:
        return bool(scheduler.is_fully_idle()) or (
            time.monotonic() >= self._next_retraction_s and can_retract(scheduler)
        )

    def _flush(self, scheduler: Any) -> None:
        if has_stages() and hasattr(scheduler.flush_wrapper, "prepare_pp_probe"):
            _ask_stages_to_flush(scheduler.flush_wrapper)
        elif scheduler.is_fully_idle() or not can_retract(scheduler):
            scheduler.flush_cache()
        elif not retract_and_flush(scheduler):
            self._next_retraction_s = time.monotonic() + _RETRACT_AGAIN_S


def _ask_stages_to_flush(flusher: Any) -> None:
    """From SGLang 1.0.1 on, stages flush after a vote that all are idle. Start one in this pass."""

    def probe_once(probe: Any, vote: Any) -> bool:
        del flusher.prepare_pp_probe
        probe(vote)
        return True

    SglangPart.PROBE.wrap(probe_once, flusher)

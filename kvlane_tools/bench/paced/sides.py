"""A paced engine and its store on two machines of a lab, with a link that the kernel limits."""

from __future__ import annotations

import json
import os
import shlex
import site
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import astuple, replace
from itertools import count
from pathlib import Path
from typing import Any

import kvlane
import kvlane_tools
from kvlane_tools.bench.gains.engine import VLLM_ENVIRONMENT
from kvlane_tools.bench.lab import Lab, inside
from kvlane_tools.bench.lab_agents import AGENT_PORT, launch_agent
from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, TOKEN_BYTES, Pace, PacedModel
from kvlane_tools.bench.paced.workloads import Prompt, Trial, warm_up
from kvlane_tools.bench.peers.child import Child
from kvlane_tools.bench.peers.processes import PeerProcess
from kvlane_tools.bench.peers.servers import redis_cache_command
from kvlane_tools.bench.peers.tiers import Tier, TierStarter, transfer_config

KVLANE = "kvlane"
_MODULE = "kvlane_tools.bench.peers.children.paced_child"
_ENVIRONMENT = {"VLLM_LOGGING_LEVEL": "ERROR", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
_PATIENCE_S = 3600.0
_STAGING_BYTES = 128 * BLOCK_TOKENS * TOKEN_BYTES
"""The default holds as many blocks of the 8B model."""
_FRAME_BYTES, _PAYLOAD_BYTES = 1514, 1448
_BURST_S, _QUEUE_BYTES = 0.002, 16 << 20
"""TCP itself keeps the queue at its sender short, so nothing is dropped."""
_REDIS_PORT, _LMCACHE_BUFFER_BYTES = 6379, 256 << 20


def _kvlane(lab: Lab, starter: TierStarter) -> Tier:
    target = f"{starter.host}:{AGENT_PORT}"
    settings = {
        "control.listen": target,
        "security.trusted_networks": lab.host.ipv4,
        "store.capacity_bytes": starter.capacity_bytes,
        "data.workers": 1,
        "data.spin_us": 0,
    }
    options = [f"--set={name}={value}" for name, value in settings.items()]
    agent = launch_agent(lab.servers[0], "agent", *options)
    starter.undo.enter_context(closing(agent)).wait_ready()
    extra = {"target": target, "weights_version": "stand-in", "staging_bytes": _STAGING_BYTES}
    extra["driver"] = {"spin_us": 0, "transports": "tcp"}
    return Tier(transfer_config("KvlaneConnector", extra, "host_driver.integrations.vllm"))


def _lmcache(lab: Lab, starter: TierStarter) -> Tier:
    """LMCache's server runs beside the engine, and only buffers what Redis keeps."""
    command = redis_cache_command(starter.capacity_bytes)
    command += ["--bind", starter.host, "--port", str(_REDIS_PORT), "--protected-mode", "no"]
    with inside(lab.servers[0].path):
        redis = starter.undo.enter_context(closing(PeerProcess("redis", lambda _: command)))
        redis.connect((starter.host, _REDIS_PORT)).close()
    adapter = json.dumps({"type": "resp", "host": starter.host, "port": _REDIS_PORT})
    with inside(lab.host.path):
        local = replace(starter, capacity_bytes=_LMCACHE_BUFFER_BYTES)
        return local.lmcache(f"--l2-adapter={adapter}", "--l2-store-policy=skip_l1")


def _mooncake(lab: Lab, starter: TierStarter) -> Tier:
    with inside(lab.servers[0].path):
        tier = starter.mooncake()
    return replace(tier, environment={**tier.environment, "MC_TCP_BIND_ADDRESS": lab.host.ipv4})


STORES: Mapping[str, Callable[[Lab, TierStarter], Tier]] = {
    KVLANE: _kvlane,
    "LMCache": _lmcache,
    "Mooncake": _mooncake,
}


def _checkout_folders() -> list[str]:
    """Return the folders of our packages, unless other packages are installed there too."""
    folders = (str(Path(each.__path__[0]).parent) for each in (kvlane_tools, kvlane))
    installed = {*site.getsitepackages(), site.getusersitepackages()}
    return [folder for folder in folders if folder not in installed]


def engine_environment(tier: Tier, address: str) -> dict[str, str]:
    """Return the variables of an engine with the stand-in, at an address."""
    environment = {**VLLM_ENVIRONMENT, **_ENVIRONMENT, **tier.environment}
    folders = [*_checkout_folders(), environment.get("PYTHONPATH", "")]
    return environment | {
        "PYTHONPATH": os.pathsep.join(filter(None, folders)),
        "VLLM_HOST_IP": address,
    }


class PacedSide:
    """A store, and a process for its engines. ``undo`` ends both."""

    def __init__(self, name: str, python: Path, stored_tokens: int, undo: ExitStack) -> None:
        """The store has room for twice ``stored_tokens`` of the stand-in, so that none evicts."""
        self._lab = lab = undo.enter_context(closing(Lab()))
        capacity_bytes = (2 * stored_tokens * TOKEN_BYTES >> 20) + 256 << 20
        starter = TierStarter(python, capacity_bytes, BLOCK_TOKENS, undo, lab.servers[0].ipv4)
        self._tier = STORES[name](lab, starter)
        environment = engine_environment(self._tier, lab.host.ipv4)
        with inside(lab.host.path):
            self._child = undo.enter_context(closing(Child(_MODULE, environment, python)))
        self._child.answer_timeout_s = _PATIENCE_S
        self._runs = count()

    def _limit(self, bytes_per_s: float) -> None:
        rate = round(bytes_per_s * _FRAME_BYTES / _PAYLOAD_BYTES)
        burst = max(round(rate * _BURST_S), 2 * _FRAME_BYTES)
        limits = f"rate {rate}bps burst {burst} limit {_QUEUE_BYTES}"
        for machine in self._lab.machines:
            machine.run(f"tc qdisc replace dev eth0 root tbf {limits}")

    def _start(
        self, pace: Pace, scale: int, settings: Mapping[str, Any] | None, *, reasons: bool = False
    ) -> None:
        connector = None
        if settings is not None:
            connector = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
            connector |= self._tier.connector or {}
            extra: Any = connector["kv_connector_extra_config"]
            connector["kv_connector_extra_config"] = extra | settings
        self._child.call(
            "start", connector=connector, pace=astuple(pace), scale=scale, reasons=reasons
        )

    def store(self, trials: Iterable[Trial], scale: int) -> None:
        """Store the trials' prefixes, with an engine that has no pace, over a fast link."""
        self._limit(1e9)
        self._start(Pace(), scale, {})
        prompts = (each for trial in (*trials, *warm_up()) for each in trial.stored)
        distinct = {Prompt(tuple(pieces), tokens): None for pieces, tokens in prompts}
        self._child.call("store", prompts=[*distinct])

    def begin(
        self,
        model: PacedModel,
        scale: int,
        link_gb_per_s: float,
        settings: Mapping[str, Any] | None,
    ) -> int:
        """Start an engine with these further settings, or with no connector, and warm it up.

        Return the tokens that it has loaded meanwhile.
        """
        self._limit(link_gb_per_s * 1e9 * TOKEN_BYTES / model.token_bytes)
        self._start(model.pace, scale, settings)
        return sum(each.arrivals[0].prompt.tokens - self.serve(each)[1] for each in warm_up())

    def serve(self, trial: Trial, **limits: float) -> tuple[Sequence[float], int]:
        """Return the time to each first token, and the computed tokens."""
        trial = trial.renewed(next(self._runs))
        times_s, computed_tokens = self._child.call(
            "serve", arrivals=trial.arrivals, earlier=trial.earlier, **limits
        )
        return times_s, computed_tokens

    def chat_with_reasoning(self) -> tuple[int, int]:
        """Return the bytes that kvlane's new agent stores, and those of the chats' prompts."""
        self._start(Pace(), 1, {}, reasons=True)
        prompt_bytes = self._child.call("chat")
        program = [sys.executable, "-P", "-m", "kvlane_tools.command_line.main"]
        command = [*program, "status", f"{self._lab.servers[0].ipv4}:{AGENT_PORT}", "--json"]
        status = json.loads(self._lab.host.run(shlex.join(command)))
        return status["traffic"]["stored_bytes"], prompt_bytes

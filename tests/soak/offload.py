"""Offload jobs against the libraries, under kills and cancels: ``python -m tests.soak.offload``."""

from __future__ import annotations

import argparse
import asyncio
import random
import time

import host_driver
from host_driver import Dpu, DriverConfig, Step
from host_driver.operations.buffers import Blocks
from kvlane.errors import SessionError, TransferError
from tests.support.agent_process import AgentProcess, spawn
from tests.support.offload.offload_jobs import compare_jobs
from tests.support.waiting import PATIENCE_S

CASES = (
    ("pcie", "emulator", 0.5),
    ("udp", "emulator", 0.3),
    ("pcie", "bluefield-2", 0.1),
    ("pcie", "bluefield-3", 0.1),
)
"""Link, profile and share of the jobs."""
_STEPS = [Step("aes-256-gcm", key=bytes(32))] * 2
"""The host would run a lone cipher over unregistered memory itself."""
_COUNT, _BYTES = 32, 256 << 10


def agent_on(link: str, profile: str = "emulator", *more: str) -> AgentProcess:
    """A small agent."""
    return AgentProcess(
        f"--link={link}", "--capacity=16MiB", f"--set=offload.profile={profile}", *more
    )


async def connect(control: str, link: str, staging_bytes: int = 4 << 20) -> Dpu:
    """Connect with little staging, so that jobs wait for it."""
    config = DriverConfig(device_options={"link": link}, staging_bytes=staging_bytes)
    return await host_driver.connect(control, config=config)


class Load:
    """Three tasks that encrypt without end: zero copy, staged, and half staged."""

    def __init__(self, dpu: Dpu) -> None:
        self._dpu = dpu
        self.memory = dpu.alloc(3 * _COUNT * _BYTES)
        sources, first, second = self.memory.reshape(3, _COUNT, _BYTES)
        sources = sources[:, :-64]
        self._targets = (first, first.copy(), second)
        self.is_busy = asyncio.Event()
        pairs = zip((sources, sources.copy(), sources.copy()), self._targets, strict=True)
        self.tasks = [asyncio.create_task(self._repeat(*pair)) for pair in pairs]

    async def _repeat(self, sources: Blocks, into: Blocks) -> None:
        while True:
            assert (await self._dpu.offload(_STEPS, sources, into)).ok.all()
            self.is_busy.set()

    async def warm(self, rng: random.Random) -> None:
        """Return at a random moment after the first job."""
        await asyncio.wait_for(self.is_busy.wait(), PATIENCE_S)
        await asyncio.sleep(rng.uniform(0, 0.02))

    async def require_end(self, *errors: type[BaseException]) -> None:
        """Wait until each task has raised one of ``errors``."""
        endings = await asyncio.gather(*self.tasks, return_exceptions=True)
        assert all(isinstance(ending, errors) for ending in endings), endings

    async def require_no_writes(self) -> None:
        """Clear the targets, and check that they stay so."""
        for target in self._targets:
            target.fill(0)
        await asyncio.sleep(0.05)
        assert not any(target.any() for target in self._targets), "a job wrote late"


async def cancel_and_close(control: str, link: str, rng: random.Random) -> None:
    """Cancel jobs, and then close their session under further ones."""
    async with await connect(control, link) as dpu:
        await (load := Load(dpu)).warm(rng)
        for task in load.tasks * 2:
            task.cancel()
            await asyncio.sleep(0)
        await load.require_end(asyncio.CancelledError)
        await load.require_no_writes()
        await (load := Load(dpu)).warm(rng)
    await load.require_no_writes()
    await load.require_end(SessionError, TransferError)


async def kill_host(control: str, link: str, rng: random.Random) -> None:
    """Kill a busy host; the agent must drop its session and go on serving."""
    with spawn("--victim", control, link, module="tests.soak.offload") as victim:
        try:
            assert victim.stdout is not None
            assert victim.stdout.readline() == "busy\n"
        finally:
            victim.kill()
    async with await connect(control, link) as dpu:
        await compare_jobs(dpu, 40, rng)
        deadline = time.monotonic() + PATIENCE_S
        while (await dpu.stats()).sessions > 1:
            assert time.monotonic() < deadline, "the killed host's session stays"
            await asyncio.sleep(0.01)


async def kill_agent(agent: AgentProcess, link: str, rng: random.Random) -> None:
    """Kill a busy agent; every call must raise."""
    async with await connect(agent.control, link) as dpu:
        await (load := Load(dpu)).warm(rng)
        agent.process.kill()
        await load.require_end(TransferError)
        await load.require_no_writes()


async def _be_victim(control: str, link: str, rng: random.Random) -> None:
    await (load := Load(await connect(control, link))).warm(rng)
    print("busy", flush=True)
    await asyncio.gather(*load.tasks)


async def _soak(jobs: int, rng: random.Random) -> None:
    for link, profile, share in CASES:
        count = round(jobs * share)
        kills, cancels = 1 + count // 20_000, 1 + count // 3_000
        with agent_on(link, profile) as agent:
            async with await connect(agent.control, link) as dpu:
                begun = time.monotonic()
                await compare_jobs(dpu, count, rng)
                took, counters = time.monotonic() - begun, dpu.counters()
            for fault in [cancel_and_close] * cancels + [kill_host] * kills:
                await fault(agent.control, link, rng)
            await kill_agent(agent, link, rng)
        print(
            f"{link}, {profile}: {count} jobs right in {took:.1f} s; buffers on the agent "
            f"{counters['offload_agent_buffers']}, on the host {counters['offload_host_buffers']}; "
            f"rounds of cancel and close {cancels}, killed hosts {kills}, killed agents 1",
            flush=True,
        )


def main() -> None:
    """Run all cases; the first difference raises."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--victim", nargs=2, help=argparse.SUPPRESS)
    asked = parser.parse_args()
    rng = random.Random(asked.seed)
    victim = asked.victim
    asyncio.run(_be_victim(victim[0], victim[1], rng) if victim else _soak(asked.jobs, rng))


if __name__ == "__main__":
    main()

"""``kvlane replay``: a trace, or synthetic chat, against an agent."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import click
from click.core import ParameterSource
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from dpu_agent.base.hit_rate import REPLAY
from dpu_agent.base.report.page import check_can_write, write_page
from dpu_agent.base.report.run import RunCommand, run_of
from dpu_agent.base.tier_sizes import DRAM, parse_policies, parse_tiers
from host_driver.client import Dpu
from host_driver.config import MIN_STAGING_BYTES, DriverConfig
from host_driver.connecting import connect
from host_driver.emulated import SCHEME
from kvlane.base.text.byte_sizes import parse_bytes
from kvlane.base.text.plain_text import plain_text
from kvlane.control.choices import DATA_PATHS
from kvlane.errors import ConfigError, KvlaneError
from kvlane.limits import DEFAULT_QUEUE_DEPTH, MAX_QUEUE_DEPTH
from kvlane.namespace import PADDED, Namespace
from kvlane.trace.files import trace_files
from kvlane.trace.options import TRACE_FILE, block_tokens_option, time_unit_option
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import NamedAgent, config_option
from kvlane_tools.command_line.replay_tiers import check_has_tiers, lacking_room, tiered_target
from kvlane_tools.command_line.virtual_run import virtual_replay
from kvlane_tools.planning.profile import default_model
from kvlane_tools.replay.conclusion import conclusion, next_steps
from kvlane_tools.replay.page import as_page
from kvlane_tools.replay.report import ReplayResult
from kvlane_tools.replay.runner import Replay, ReplayOptions
from kvlane_tools.replay.tier_watch import TierWatch, metrics_address, read_counts
from kvlane_tools.replay.workload import Workload, available_memory_bytes, capacity_bytes
from kvlane_tools.report.tier_remarks import lost_blocks, small_tiers
from kvlane_tools.report.words import tier_text

VIRTUAL = "--virtual"
_AGENT = re.compile(rf"{SCHEME}.*|[^-/][^/]*:[0-9]{{1,5}}")
_FREE_PORT = "127.0.0.1:0"

EXIT_WRONG_BYTES = 1
"""Exit code when a retrieved block differs from the stored one."""

MAX_CAPACITY_GIB = 1 << 20
"""Upper limit of --capacity-gib, which also rejects infinity."""


@asynccontextmanager
async def _reporting_tokens(dpu: Dpu, replay: Replay) -> AsyncIterator[None]:
    """Tell the agent the saved tokens each second, since it takes a short last block as full."""
    ended = asyncio.Event()

    async def keep_reporting() -> None:
        reported = 0
        while not ended.is_set() or reported < replay.tokens_saved:
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), 1)
            tokens, reported = replay.tokens_saved - reported, replay.tokens_saved
            with suppress(KvlaneError):  # an older agent lacks the call
                await dpu.report_saved_tokens(tokens)

    reporting = asyncio.create_task(keep_reporting())
    try:
        yield
    finally:
        ended.set()
        await reporting


@dataclass(frozen=True, slots=True)
class ReplayJob:
    """A workload and the agent to replay it against."""

    workload: Workload
    target: str
    options: ReplayOptions
    driver: DriverConfig
    metrics: str = ""
    """``host:port`` of the agent's metrics. If empty, a private agent picks a free port and another
    agent's metrics are not read."""

    @property
    def namespace(self) -> Namespace:
        """A namespace named after the block size, because two sizes cannot share one."""
        tokens = self.options.block_tokens
        return Namespace(
            name=f"{REPLAY}{self.options.block_bytes}-{tokens}",
            model="payload-from-key",
            layout=PADDED,
            block_tokens=tokens,
            block_bytes=self.options.block_bytes,
        )

    async def run(self, on_request: Callable[[int], None]) -> ReplayResult:
        """Connect, replay, close."""
        target = self.target
        if target.startswith(f"{SCHEME}?") and not re.search(r"[?&]metrics[=.]", target):
            target += f"&{urlencode({'metrics': self.metrics or _FREE_PORT})}"
        dpu = await connect(target, namespace=self.namespace, config=self.driver)
        async with dpu, AsyncExitStack() as ending:
            replay = Replay(dpu, self.options, on_request)
            await ending.enter_async_context(_reporting_tokens(dpu, replay))
            address = dpu.agent_metrics or self.metrics
            if not address:
                return await replay.run(self.workload.requests())
            watch = TierWatch(partial(read_counts, address, self.namespace.name), time.monotonic_ns)
            result = await replay.run(self.workload.requests(), watch.watching())
            return result.with_tiers(watch.record())


def full_target(
    target: str,
    capacity_gib: float | None,
    block_bytes: int,
    workload: Workload,
    policy: str | None = None,
) -> str:
    """Add slot size, capacity and policy to a bare ``emulated:``; return other targets unchanged.

    The default capacity holds the whole workload, as far as memory allows.
    """
    if capacity_gib is not None and not 0 < capacity_gib <= MAX_CAPACITY_GIB:
        raise ConfigError(
            f"--capacity-gib must be above 0 and at most {MAX_CAPACITY_GIB}, not {capacity_gib}"
        )
    if target == SCHEME:
        if capacity_gib is None:
            capacity = capacity_bytes(
                workload.unique_blocks(), block_bytes, available_memory_bytes()
            )
        else:
            capacity = int(capacity_gib * 2**30)
        chosen = f"&policy={policy}" if policy else ""
        return f"{SCHEME}?capacity={capacity}&block_bytes={block_bytes}{chosen}"
    for flag, value in (("--policy", policy), ("--capacity-gib", capacity_gib)):
        if value is not None:
            raise ConfigError(f"{flag} is for --target {SCHEME} only; {target} has its own setting")
    return target


def driver_config(
    faults: str,
    seed: int,
    queue_depth: int,
    data_listen: str | None,
    mtu: int,
    rdma_device: str | None = None,
) -> DriverConfig:
    """Return the driver's settings for an emulated NIC, or for ``rdma_device``."""
    # A replay uses registered memory only, so it needs no staging.
    config = partial(DriverConfig, queue_depth=queue_depth, staging_bytes=MIN_STAGING_BYTES)
    if rdma_device is None:
        listen = {} if data_listen is None else {"listen": data_listen}
        return config(device_options={"faults": faults, "seed": seed, "mtu_bytes": mtu, **listen})
    if data_listen or faults:
        flag = "--data-listen" if data_listen else "--faults"
        raise ConfigError(f"{flag} is for the emulated NIC; leave it out with --rdma-device")
    return config(verbs="pyverbs", device_options={"device": rdma_device, "mtu_bytes": mtu})


def policies_text(target: str, tiers: Sequence[str], policies: Sequence[str]) -> str:
    """Describe the eviction policies for a report; a running agent's are unknown here."""
    if target != SCHEME:
        return ""
    names = [tier.name for tier in parse_tiers(tiers)] or [DRAM]
    chosen = parse_policies(policies, names)
    return ", ".join(f"{tier_text(tier)} {policy}" for tier, policy in chosen.items())


def with_sizes(
    result: ReplayResult, tiers: Sequence[str], block_bytes: int, workload: Workload
) -> ReplayResult:
    """Add tier sizes, remarks on them, and the prefill operations saved to a result."""
    sizes = {tier.name: tier.capacity_bytes // block_bytes for tier in parse_tiers(tiers)}
    small = small_tiers(sizes, workload.prompt_blocks()) if sizes else []
    return replace(
        result,
        tier_blocks=sizes,
        remarks=[*result.remarks, *small, *lost_blocks(result.tier_counters)],
        flops_saved=result.tokens.saved * default_model().flops_per_token,
    )


def _print_result(result: ReplayResult, *, as_json: bool) -> None:
    if result.fault:
        click.secho(result.fault, err=as_json, fg="red", bold=True)
    for remark in result.remarks:
        click.echo(remark, err=True)
    if as_json:
        click.echo(result.to_json())
    else:
        Console().print(*result.to_tables())


def run_with_progress(job: ReplayJob) -> ReplayResult:
    """Run a job, with a progress bar if standard error is a terminal."""
    columns = (TextColumn("replay"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    console = Console(stderr=True)
    shown = Progress(*columns, console=console, transient=True, disable=not sys.stderr.isatty())
    with shown as progress:
        task = progress.add_task("replay", total=job.workload.total)
        return asyncio.run(job.run(lambda done: progress.update(task, completed=done)))


def _fall_back_to_virtual(ctx: click.Context, lack: str) -> None:
    """Replay in virtual time, passing on the options that the user gave and both modes have."""
    if ctx.params["trace"] is None:
        raise ConfigError(f"these tiers need {lack}; choose less, or give a trace to simulate")
    click.echo(
        f"These tiers need {lack}: replaying in virtual time, which moves no payload. "
        "Add --real to start an agent anyway.",
        err=True,
    )
    names = (str(each.name) for each in virtual_replay.params)
    typed = ParameterSource.COMMANDLINE
    given = {name: ctx.params[name] for name in names if ctx.get_parameter_source(name) is typed}
    given["tiers"] = [f"{tier.name}={tier.capacity_bytes}" for tier in parse_tiers(given["tiers"])]
    given |= {"traces": (ctx.params["trace"],), "policies": ctx.params["policies"]}
    ctx.invoke(virtual_replay, **given)


class ReplayCommand(RunCommand):
    """Dispatches ``--virtual`` to ``virtual_replay``, which has other options and defaults."""

    def make_context(self, info_name: str | None, args: list[str], *rest: Any, **extra: Any) -> Any:
        """Parse the arguments with the command that they select."""
        if VIRTUAL not in args:
            return super().make_context(info_name, self._with_target_option(args), *rest, **extra)
        others = [argument for argument in args if argument != VIRTUAL]
        return virtual_replay.make_context(f"{info_name} {VIRTUAL}", others, *rest, **extra)

    def _with_target_option(self, args: list[str]) -> list[str]:
        """Turn an argument that is an agent's address, and no file, into ``--target``."""
        valued = [
            each for each in self.params if isinstance(each, click.Option) and not each.is_flag
        ]
        takes_value = {name for each in valued for name in each.opts}
        words = [
            f"--target={word}"
            if before not in takes_value and _AGENT.fullmatch(word) and not os.path.lexists(word)
            else word
            for before, word in zip(["", *args], args, strict=False)
        ]
        if words != args and sum(word.partition("=")[0] == "--target" for word in words) > 1:
            raise click.UsageError("TARGET and --target name two agents; give one of them")
        return words


@click.command(cls=ReplayCommand)
@click.argument("trace", required=False, type=TRACE_FILE, metavar="[TRACE] [TARGET]")
@click.option(VIRTUAL, is_flag=True, expose_value=False, help="Simulate; see --virtual --help.")
@click.option(
    "--real",
    "is_real",
    is_flag=True,
    help="Start an agent even if the tiers seem too large for this machine, instead of simulating.",
)
@click.option("--target", default=SCHEME, help="Agent's host:port, or emulated: for a private one.")
@config_option
@options.requests
@click.option(
    "--block-bytes",
    default="64KiB",
    callback=lambda _ctx, _option, size: parse_bytes(size),
    help="Payload of a block: a multiple of 8 within the agent's limit.",
)
@block_tokens_option
@time_unit_option
@click.option(
    "--capacity-gib",
    type=float,
    help="Capacity of a private agent.  [default: the workload, up to half the available memory]",
)
@click.option(
    "--tier",
    "tiers",
    multiple=True,
    metavar="NAME=SIZE[:DIR]",
    help="A tier of a private agent, top first: hbm, dram, or nvme in DIR or a temporary folder. "
    "Example: --tier dram=64MiB --tier nvme=1GiB.",
)
@options.policy
@click.option(
    "--concurrency",
    default=8,
    type=options.COUNT,
    help="Requests in flight. Hits do not depend on this unless blocks are evicted.",
)
@click.option("--speed", default=0.0, help="Speed-up of TRACE's arrival times; 0 ignores them.")
@click.option(
    "--metrics",
    default="",
    show_default=False,
    callback=lambda _ctx, _option, given: given and metrics_address(given),
    help="host:port or URL of the agent's dashboard, for figures by tier. A private agent needs "
    "none.",
)
@click.option(
    "--queue-depth",
    default=DEFAULT_QUEUE_DEPTH,
    type=click.IntRange(1, MAX_QUEUE_DEPTH),
    help="Commands in flight on the connection.",
)
@click.option(
    "--data-listen",
    help="UDP host:port of this host's emulated NIC.  [default: the route to TARGET, a free port]",
)
@click.option("--rdma-device", metavar="NAME", help="Use this real RDMA device, such as mlx5_0.")
@click.option("--mtu", default=0, help="Largest path MTU in bytes; 0 follows the interface.")
@click.option("--faults", default="", help="Faults of this host's link: drop=0.01,corrupt=0.001.")
@click.option("--seed", default=1, help="Seed of the synthetic chat and of the faults.")
@options.tls_directory
@click.option("--data-path", type=click.Choice(DATA_PATHS), help="With TLS, psp is the default.")
@options.report
@options.as_json
@click.pass_context
def replay(  # noqa: PLR0913 - one argument for each option, as click passes them
    ctx: click.Context,
    /,
    *,
    trace: Path | None,
    is_real: bool,
    target: str,
    path: Path | None,
    limit: int | None,
    block_bytes: int,
    block_tokens: int | None,
    time_unit: str | None,
    capacity_gib: float | None,
    tiers: tuple[str, ...],
    policies: tuple[str, ...],
    concurrency: int,
    speed: float,
    metrics: str,
    report: Path | None,
    as_json: bool,
    **nic: Any,
) -> None:
    """Replay TRACE against an agent, and verify every byte that comes back.

    Each request retrieves and verifies the longest stored prefix of its blocks, and stores the
    rest. The exit code is 1 if any block came back wrong.

    TRACE has the Mooncake format, one JSON object per line: timestamp (ms), input_length and
    output_length (tokens), hash_ids (blocks of the prompt). Related formats, compressed files and
    folders work too, and - is standard input. Without TRACE, 1,000 synthetic chat requests are
    used.
    """
    if report is not None:
        check_can_write(report, *trace_files(filter(None, [trace])))
    if path is not None or not target.startswith(SCHEME):
        is_named = ctx.get_parameter_source("target") is not ParameterSource.DEFAULT
        agent = NamedAgent(target if is_named else None, path, nic["tls_directory"])
        target, nic["tls_directory"] = agent.access()
    settings = ReplayOptions(block_bytes, concurrency, speed)
    secured: dict[str, Any] = {name: nic.pop(name) or "" for name in ("tls_directory", "data_path")}
    driver = replace(driver_config(**nic), **secured)
    workload = Workload(trace, limit, nic["seed"], time_unit)
    with ExitStack() as undo:
        if tiers:
            check_has_tiers(target, capacity_gib)
            full = tiered_target(tiers, policies, block_bytes, undo)
            if not is_real and (lack := lacking_room(parse_tiers(tiers))):
                _fall_back_to_virtual(ctx, lack)
                return
        else:
            policy = parse_policies(policies, [DRAM])[DRAM] if policies else None
            full = full_target(target, capacity_gib, block_bytes, workload, policy)
        tokens = workload.block_tokens(block_tokens)
        settings = replace(settings, block_tokens=tokens.tokens)
        result = run_with_progress(ReplayJob(workload, full, settings, driver, metrics))
    result = with_sizes(result, tiers, block_bytes, workload)
    remarks = [*workload.remarks(), *filter(None, [tokens.remark]), *result.remarks]
    policy_text = policies_text(target, tiers, policies)
    agent_text = "a private emulated agent" if target.startswith(SCHEME) else target
    run = run_of(ctx, trace=workload.title, target=agent_text, policy=policy_text)
    result = replace(result, remarks=remarks, run=run)
    _print_result(result, as_json=as_json)
    if not as_json:
        for line in conclusion(result, settings, workload.title, agent_text):
            click.echo(plain_text(line))
        if trace is None and target == SCHEME:
            click.echo(next_steps(plain_text(sys.argv[0])))
    if report is not None:
        write_page(report, as_page(result, workload.title))
    if result.verification_errors:
        ctx.exit(EXIT_WRONG_BYTES)

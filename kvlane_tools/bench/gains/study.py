"""Runs the test of each claim."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from kvlane.errors import ConfigError
from kvlane.trace import Request, TraceReader
from kvlane_tools.bench.gains import agents
from kvlane_tools.bench.gains.claims import Gains, GainsInputs
from kvlane_tools.bench.gains.engine import engine_claims
from kvlane_tools.bench.gains.gpu import gpu_claims, gpu_of
from kvlane_tools.bench.gains.serving import SessionStudy
from kvlane_tools.bench.gains.session_claims import session_claims
from kvlane_tools.bench.gains.traces import TraceClaims
from kvlane_tools.bench.paced.study import PARTS, PacedStudy
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.profile import LatencyProfile, load_profile, with_block_tokens
from kvlane_tools.replay.chat import CHAT_REQUESTS, chat_requests

NAME = "gains"


def _read(path: Path, profile: LatencyProfile) -> tuple[str, list[Request], LatencyProfile]:
    requests = list(reader := TraceReader(path))
    tokens = reader.block_tokens(None, profile.model.block_tokens).tokens
    return path.name, requests, with_block_tokens(profile, tokens)


def _synthetic() -> tuple[str, list[Request]]:
    return "synthetic chat", [*islice(chat_requests(1), CHAT_REQUESTS)]


def run_paced(
    rounds: int,
    progress: Progress,
    paths: Sequence[Path],
    inputs: GainsInputs,
    parts: Collection[str],
) -> Gains:
    """Run only some parts of the paced rows. The first trace is their chat."""
    gains, profile = Gains(inputs), load_profile(inputs.profile)
    trace = _read(paths[0], profile) if paths else (*_synthetic(), profile)
    _paced_study(inputs, parts, trace, progress).add_to(gains, rounds)
    return gains


def _paced_study(
    inputs: GainsInputs,
    parts: Collection[str],
    trace: tuple[str, list[Request], LatencyProfile],
    progress: Progress,
) -> PacedStudy:
    name, requests, profile = trace
    return PacedStudy(inputs, parts, (name, requests, profile.model.block_tokens), progress)


def run_sessions(progress: Progress, inputs: GainsInputs) -> Gains:
    """Test only the claims about AI agents."""
    if not (inputs.sessions and inputs.model):
        raise ConfigError("--only-sessions has nothing to run; name sessions and model in --inputs")
    figures = SessionStudy(inputs, progress).run()
    return Gains(inputs, session_claims(figures), sessions=figures)


def run_on_gpu(rounds: int, progress: Progress, inputs: GainsInputs) -> Gains:
    """Test only the claims about a GPU."""
    if not inputs.model:
        raise ConfigError("--only-gpu has nothing to run; name a model in --inputs")
    return Gains(inputs, gpu_claims(inputs, gpu_of(inputs), rounds, progress))


def run(rounds: int, progress: Progress, paths: Sequence[Path], inputs: GainsInputs) -> Gains:
    """Test all claims. The first trace serves the engine and the models; files are read first."""
    gains, profile = Gains(inputs), load_profile(inputs.profile)
    profile.of("dram")
    inputs.python()
    sessions = SessionStudy(inputs, progress) if inputs.sessions and inputs.model else None
    compression = agents.compression(inputs.codec_figures)
    traces = [_read(path, profile) for path in paths]
    traces = traces or [(*_synthetic(), profile)]
    paced = _paced_study(inputs, PARTS, traces[0], progress) if inputs.paced else None
    judges = [TraceClaims(name, flatten(requests), gains, own) for name, requests, own in traces]
    gpu = ""
    with suppress(ConfigError):
        gpu = inputs.model and gpu_of(inputs)
    if gpu:
        gains.claims += gpu_claims(inputs, gpu, rounds, progress)
    else:
        gains.claims += engine_claims(inputs, *traces[0][:2], progress)
    progress("hit rates")
    for rows in zip(*[list(judge.hit_rates()) for judge in judges], strict=True):
        gains.claims += rows
    progress("long contexts")
    gains.claims += [agents.long_contexts(inputs), compression, judges[0].price()]
    progress("access times")
    gains.claims += [*agents.access_times(), judges[0].without_rdma(agents.software_gbps(rounds))]
    gains.sessions = sessions.run() if sessions else None
    gains.claims += session_claims(gains.sessions)
    if paced:
        paced.add_to(gains, rounds)
    return gains

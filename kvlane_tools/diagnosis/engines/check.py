"""The findings about a card's engines."""

from __future__ import annotations

import platform
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from dpu_agent.base.locked_memory import has_emulated_devices
from kvlane.errors import ConfigError, VerbsError
from kvlane.transport.hardware.binding import load_library
from kvlane.transport.hardware.selection import ChosenPort, choose_port
from kvlane_tools.diagnosis.engines import abi, libmlx5, open_points, trials
from kvlane_tools.diagnosis.engines.loopback import Loopback
from kvlane_tools.diagnosis.engines.software import BLOCK_BYTES, Kind, Settings, sample
from kvlane_tools.diagnosis.findings import NOTE, OK, PROBLEM, WARNING, ExaminedMachine, Finding
from kvlane_tools.diagnosis.rdma import device_options

_CHECK = "engines"
_MOST_SHOWN = 3
_REPORT = "report it with `kvlane support-bundle`, and name the firmware and the rdma-core"
_UNUSED = "the agent does not use the engines"


def check_engines(machine: ExaminedMachine) -> Iterator[Finding]:
    """Test the engines of each card that the agent would open.

    Emulated devices are spared the deliberate mistakes, which would be findings of their run.
    """
    if machine.root != Path("/") or platform.machine() not in abi.QP_WORDS:
        return
    options = device_options(machine)
    cards = {each.device: each for each in reversed(options.each_port() or [options])}
    for each in reversed(cards.values()):
        try:
            port = choose_port(load_library(), each)
        except (ConfigError, VerbsError) as error:
            if isinstance(error, VerbsError):  # else the device or its library is missing
                yield Finding(NOTE, _CHECK, f"not tested: {error.cause}", error.remedy)
            continue
        with closing(port.context):
            yield from examine_card(port, makes_mistakes=not has_emulated_devices())


def examine_card(port: ChosenPort, *, makes_mistakes: bool) -> list[Finding]:
    """Return the findings about the engines behind an open port."""
    none = [Finding(OK, _CHECK, f"{port.name} has none")]
    if not libmlx5.is_supported(port.context):
        return none
    try:
        with closing(libmlx5.DevxContext(name=port.name)) as context:
            found = context.capabilities()
            offer = trials.offer_of(found)
            if offer == trials.Offer((), 0):
                return none
            with closing(Loopback(context, port)) as loopback:
                examination = _Examination(port.name, loopback, offer)
                examination.run(makes_mistakes=makes_mistakes)
    except OSError as error:
        text = f"{port.name} is not tested: {error.strerror or error}"
        return [
            Finding(NOTE, _CHECK, text, f"{_UNUSED}; the test needs DEVX, and a port that works")
        ]
    findings = list(examination.findings())
    if code := found.crypto_caps.failed_selftests:
        text = f"{port.name} has failed its own self-tests, with the code {code:#x}"
        findings.append(Finding(WARNING, _CHECK, text, "ask NVIDIA what the code means"))
    return findings


class _Examination:
    """The trials of one card, and their results."""

    def __init__(self, name: str, loopback: Loopback, offer: trials.Offer) -> None:
        self._name, self._loopback, self._offer = name, loopback, offer
        self._passed: list[Settings] = []
        self._faults: list[str] = []
        self._decisions: list[open_points.Decision] = []
        self._refused: defaultdict[str, list[str]] = defaultdict(list)
        """The steps that each refusal has prevented."""

    def run(self, *, makes_mistakes: bool) -> None:
        """Run all steps; ``OSError`` if the port fails even without engines."""
        data = sample(BLOCK_BYTES)
        if fault := trials.fault_of(self._loopback.send(Settings(), data, len(data)), data):
            raise OSError(f"a transfer to itself fails even without engines ({fault})")
        try:
            self._run_trials()
            if self._offer.cipher_units and not self._faults:
                self._probe_cipher(makes_mistakes=makes_mistakes)
        except TimeoutError as error:
            self._faults.insert(0, f"{error}, which has ended the test")

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        """A refused call ends one step. A missing completion ends all, since each would wait."""
        try:
            yield
        except TimeoutError as error:
            raise TimeoutError(f"{name}: {error}") from None
        except OSError as error:
            self._refused[error.strerror or str(error)].append(name)

    def _run_trials(self) -> None:
        loopback = self._loopback
        inverted: list[Kind] = []
        for kind in self._offer.kinds:
            with self._step(kind.name):
                is_inverted, fault = trials.try_seed(loopback, kind)
                self._faults += [f"{kind.name} into memory: {fault}"] if fault else []
                inverted += [kind] * is_inverted
                self._decisions.append(open_points.of_seeds(kind, is_inverted=is_inverted))
                sent = trials.send_wrong_field(loopback, kind, inverted)
                if not sent.is_noticed:
                    self._faults.append(f"{kind.name}: a wrong guard is not reported")
                elif not sent.has_arrived:
                    self._faults.append(f"{kind.name}: the data beside a wrong guard is changed")
                else:
                    self._decisions += open_points.of_error(sent)
        for trial in trials.trials_of(self._offer):
            with self._step(trial.name):
                faults = list(trials.faults_of(loopback, trial, inverted))
                self._faults += faults
                self._passed += [] if faults else [trial.settings]

    def _probe_cipher(self, *, makes_mistakes: bool) -> None:
        if self._offer.cipher_units > 1:
            with self._step("a request that begins inside a memory key"):
                self._decisions.append(open_points.of_inner_start(self._loopback))
        for point in open_points.MISTAKES if makes_mistakes else ():
            with self._step(point):
                self._decisions.append(open_points.of_mistake(self._loopback, point))

    def findings(self) -> Iterator[Finding]:
        """Yield the verdict, then what was not tested, and then the open points."""
        name = self._name
        if self._faults:
            remedy = f"let no program rely on these engines ({_UNUSED}); {_REPORT}"
            yield Finding(PROBLEM, _CHECK, f"{name}: {_first_of(self._faults, '; ')}", remedy)
        elif self._passed:
            engines = ["AES-XTS"] * any(each.cipher for each in self._passed)
            engines += {each.signature.kind.name: 0 for each in self._passed if each.signature}
            text = f"{name} equals software in {len(self._passed)} trials: {', '.join(engines)}"
            yield Finding(OK, _CHECK, text)
        if self._offer.limit:
            yield Finding(NOTE, _CHECK, f"not tested on {name}: {self._offer.limit}", _UNUSED)
        for refusal, steps in self._refused.items():
            text = f"not tested on {name}: {_first_of(steps, ', ')} ({refusal})"
            yield Finding(NOTE, _CHECK, text, f"{_UNUSED}; see `dmesg`, or try as root")
        yield from self._open_points()

    def _open_points(self) -> Iterator[Finding]:
        kinds: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
        for point, of_card, of_emulator, kind in self._decisions:
            if of_card != of_emulator:
                kinds[point, of_card, of_emulator].append(kind)
        for (point, of_card, of_emulator), names in kinds.items():
            scope = f" ({', '.join(names)})" if any(names) else ""
            text = f"on {self._name}, {point} {of_card}{scope}; on the emulator it {of_emulator}"
            yield Finding(NOTE, _CHECK, text, f"NVIDIA's manual leaves this open; {_REPORT}")
        if self._decisions and not (kinds or self._faults):
            count = len({each.point for each in self._decisions})
            text = f"{self._name} decides {count} open points of its manual as the emulator does"
            yield Finding(OK, _CHECK, text)


def _first_of(texts: list[str], separator: str) -> str:
    more = [f"and {len(texts) - _MOST_SHOWN} more"] if len(texts) > _MOST_SHOWN else []
    return separator.join(texts[:_MOST_SHOWN] + more)

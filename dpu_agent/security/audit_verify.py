"""Checks an audit log with its public key, and names the records that are not as written."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from dpu_agent.security.audit_records import MAX_LINE_CHARS, Record, is_signed_by, parse_record
from kvlane.base.text.saved_files import RecordLines, UnreadableFileError, open_text
from kvlane.errors import ConfigError

MAX_PROBLEMS = 100
_MAX_UNSIGNED_LINES = 500_000
"""More lines than one write of the agent has."""
_MAX_KEY_LINES = 100
_KEY_START = re.compile(r"\s*-----BEGIN [A-Z ]*KEY-----")


@dataclass(frozen=True, slots=True)
class AuditFinding:
    """A problem or a warning, with the first record that it concerns."""

    kind: str
    record: int
    file: str
    line: int
    text: str


@dataclass(slots=True)
class AuditVerdict:
    """The result of a check. Warnings are losses that the agent has itself recorded."""

    records: int = 0
    lost_records: int = 0
    head: Record | None = None
    """The last record with a valid signature."""
    problems: list[AuditFinding] = field(default_factory=list)
    warnings: list[AuditFinding] = field(default_factory=list)


class _AuditLine(NamedTuple):
    file: str
    number: int
    record: Record | None


def verify_log(
    paths: Sequence[Path],
    key: Ed25519PublicKey,
    *,
    heads: Sequence[Record] = (),
    first_record: int = 1,
    is_live: bool = False,
) -> AuditVerdict:
    """Check the files of one log, which may be named in any order.

    The log must begin at ``first_record`` or earlier, contain ``heads``, and be closed unless
    ``is_live``. Keys and heads among the files are passed over with a warning. An unreadable file,
    or files of several chains, raise ``ConfigError``.
    """
    others = {path: kind for path in paths if path.is_file() and (kind := _other_kind(path))}
    logs = [path for path in dict.fromkeys(paths) if path not in others]
    if not logs:
        raise ConfigError(f"{paths[0]} is {others[paths[0]]}; name the log and its rotated files")
    if len(logs) > 1 and all(path.is_file() for path in logs):
        logs = _in_order(logs, key)
    check = _ChainCheck(key, heads, first_record, str(logs[0]))
    for line in chain.from_iterable(map(_read_lines, logs)):
        check.take(line)
        if check.has_seen_enough():
            break
    else:
        check.finish(is_live=is_live)
    verdict = check.verdict()
    verdict.warnings += (
        AuditFinding("no_log", 0, str(path), 1, f"the file is {kind}, and is passed over")
        for path, kind in others.items()
    )
    return verdict


def _other_kind(path: Path) -> str:
    """Name what a pattern such as audit* finds beside a log; empty for all else."""
    lines = [line.record for line in islice(_read_lines(path), _MAX_KEY_LINES)]
    if len(lines) == 1 and lines[0] and lines[0]["kind"] in ("seal", "close"):
        return "a saved head"  # a log's file begins with start or continue
    if 0 < len(lines) < _MAX_KEY_LINES and not any(lines):
        with open_text(path, errors="replace") as text:
            if _KEY_START.match(text.read(MAX_LINE_CHARS)):
                return "a key"
    return ""


def _in_order(paths: Sequence[Path], key: Ed25519PublicKey) -> list[Path]:
    """Sort a log's files, or raise ``ConfigError`` if the agent has begun two at one place."""
    firsts = {path: next((x.record for x in _read_lines(path) if x.record), None) for path in paths}
    signed = {path: each for path, each in firsts.items() if each and is_signed_by(each, key)}
    begun: dict[int, Path] = {}
    for path, first in sorted(signed.items(), key=lambda pair: pair[1]["time"]):
        older = begun.setdefault(first["seq"], path)
        if signed[older]["hash"] != first["hash"]:
            raise ConfigError(
                f"{older} and {path} are of two chains: at {first['time']} an agent began anew at "
                f"record {first['seq']}, as it does when its file was moved away while it was "
                f"stopped; check the files from before and from after that time apart"
            )
    return sorted(paths, key=lambda path: (firsts[path] or {"seq": float("inf")})["seq"])


def read_head(path: Path, key: Ed25519PublicKey) -> Record:
    """Read a signed record that was kept elsewhere, or raise ``ConfigError``."""
    found = [line.record for line in islice(_read_lines(path), 2)]
    if len(found) == 1 and found[0] and is_signed_by(found[0], key):
        return found[0]
    raise ConfigError(
        f"{path}: the file is not one record signed by this key; name a file that "
        f"`kvlane audit verify --save-head` wrote for this log"
    )


def _read_lines(path: Path) -> Iterator[_AuditLine]:
    try:
        with open_text(path, errors="replace") as text:
            for number, line in enumerate(iter(lambda: text.readline(MAX_LINE_CHARS), ""), 1):
                if len(line) == MAX_LINE_CHARS:
                    if not line.endswith("\n"):
                        next(RecordLines(text), "")
                    yield _AuditLine(str(path), number, None)
                elif line.strip():
                    yield _AuditLine(str(path), number, parse_record(line))
    except UnreadableFileError as error:
        raise ConfigError(f"{path}: {error}") from None
    except OSError as error:
        raise ConfigError(
            f"{path}: the file cannot be read ({error.strerror}); check its name and permissions"
        ) from None


def _span(first: int, last: int) -> str:
    return f"record {first} is" if first >= last else f"records {first} to {last} are"


class _ChainCheck:
    """Follows the chain. Lines wait for the next signature, since a start may disown them."""

    def __init__(
        self, key: Ed25519PublicKey, heads: Sequence[Record], first: int, file: str
    ) -> None:
        self._key = key
        self._unmet_heads = {head["hash"]: head["seq"] for head in heads}
        self._verdict = AuditVerdict()
        self._line = _AuditLine(file, 1, None)
        self._waiting: list[_AuditLine] = []
        self._missing: list[tuple[int, int, _AuditLine]] = []
        self._expected = self._first = self._unsigned_from = first
        self._last_hash = ""
        self._damaged_lines = 0

    def take(self, line: _AuditLine) -> None:
        """Take the next line of the log."""
        record = line.record
        if record is None or "signature" not in record:
            self._waiting.append(line)
            if len(self._waiting) > _MAX_UNSIGNED_LINES:
                self._follow_waiting()
            return
        is_valid = is_signed_by(record, self._key)
        if is_valid and (torn := record.get("torn_lines")):
            del self._waiting[-torn:]
        self._waiting.append(line)
        self._follow_waiting()
        if is_valid:
            self._accept(record)
        else:
            span = _span(first := min(self._unsigned_from, record["seq"]), record["seq"])
            self._fail("bad_signature", first, f"{span} rewritten, or signed by another key")
        self._unsigned_from = self._expected

    def finish(self, *, is_live: bool) -> None:
        """Judge the end of the log."""
        signed = self._verdict.head
        has_tail = bool(self._waiting)
        if has_tail and is_live and self._waiting[-1].record is None:
            self._line = self._waiting.pop()  # the agent may be writing this line
        self._follow_waiting()
        end = self._unsigned_from
        if signed is None:
            self._fail("unsigned", self._first, "no record is signed by this key")
        elif not is_live and (has_tail or signed["kind"] != "close"):
            text = (
                f"the log is cut off or unsigned from record {end} on; pass --live if its agent "
                f"runs or has crashed, or if newer files follow"
            )
            self._fail("cut_off", end, text)
        elif has_tail:
            self._warn("unsigned", end, f"the lines from record {end} on have no signature")
        for kept in self._unmet_heads.values():
            if kept >= self._expected:
                text = f"the log is older than the head: {_span(self._expected, kept)} gone"
                self._fail("rolled_back", self._expected, text)
            elif kept < self._first - 1:
                text = f"the head is record {kept}, which precedes these files; add the older files"
                self._fail("head_unchecked", kept, text)

    def has_seen_enough(self) -> bool:
        """Return whether the list of problems is full."""
        return len(self._verdict.problems) + len(self._missing) >= MAX_PROBLEMS

    def verdict(self) -> AuditVerdict:
        """End the check. Records that have not turned up by now were removed."""
        for first, last, line in self._missing:
            self._line = line
            hint = "; add the older files, or pass --first-record" if first == self._first else ""
            self._fail("removed", first, f"{_span(first, last)} missing{hint}")
        self._verdict.problems.sort(key=lambda finding: finding.record)
        return self._verdict

    def _follow_waiting(self) -> None:
        for line in self._waiting:
            if self.has_seen_enough():
                break
            self._line = line
            if line.record is not None:
                self._follow(line.record)
                continue
            number = self._expected + self._damaged_lines
            self._fail("changed", number, f"record {number} is changed, or this line is added")
            self._damaged_lines += 1
        self._waiting.clear()

    def _follow(self, record: Record) -> None:
        number = record["seq"]
        self._verdict.records += 1
        if not self._last_hash and 0 < number < self._first:
            self._expected = self._first = number
        self._compare_with_heads(record)
        if number < self._expected:
            self._place_late(number)
            return
        if number > (due := self._expected + self._damaged_lines):
            self._missing.append((due, number - 1, self._line))
        elif number == self._expected and self._last_hash not in ("", record["prev"]):
            text = f"record {number - 1} is not the one that record {number} followed"
            self._fail("changed", number - 1, text)
        self._expected, self._last_hash, self._damaged_lines = number + 1, record["hash"], 0
        if record["kind"] == "gap" and isinstance(lost := record.get("lost"), dict):
            count = sum(each for each in lost.values() if isinstance(each, int))
            self._verdict.lost_records += count
            self._warn("gap", number, f"the agent lost {count} records ({', '.join(lost)})")

    def _place_late(self, number: int) -> None:
        for index, (first, last, line) in enumerate(self._missing):
            if first <= number <= last:
                parts = ((first, number - 1, line), (number + 1, last, line))
                self._missing[index : index + 1] = [part for part in parts if part[0] <= part[1]]
                text = f"record {number} comes after record {self._expected - 1}"
                self._fail("reordered", number, text)
                return
        self._fail("repeated", number, f"record {number} appears again")

    def _compare_with_heads(self, record: Record) -> None:
        hashes = {record["seq"]: record["hash"], record["seq"] - 1: record["prev"]}
        for digest, kept in list(self._unmet_heads.items()):
            if kept in hashes:
                if hashes[kept] != digest:
                    text = f"record {kept} differs from the head: the log was put back or replaced"
                    self._fail("rolled_back", kept, text)
                del self._unmet_heads[digest]

    def _accept(self, record: Record) -> None:
        self._verdict.head, number = record, record["seq"]
        if record.get("was_closed") is False:
            text = f"the log was not closed before record {number}; records may be missing there"
            self._warn("not_closed", number, text)
        if torn := record.get("torn_lines"):
            self._warn("torn", number, f"the last {torn} line(s) before this one prove nothing")

    def _fail(self, kind: str, number: int, text: str) -> None:
        self._verdict.problems.append(AuditFinding(kind, number, *self._line[:2], text))

    def _warn(self, kind: str, number: int, text: str) -> None:
        self._verdict.warnings.append(AuditFinding(kind, number, *self._line[:2], text))

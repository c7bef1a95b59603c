"""The audit log, from ``record`` to the verdict of ``kvlane audit verify``."""

from __future__ import annotations

import errno
import gzip
import json
import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from click.testing import CliRunner, Result

from dpu_agent.security.audit import AuditLog
from dpu_agent.security.audit_config import AuditConfig
from dpu_agent.security.audit_records import Record, hash_of, line_of
from kvlane.errors import ConfigError
from kvlane_tools.command_line.audit import audit
from tests.support.waiting import wait_until

LOG = Path("audit.log")
Lines = list[str]


@pytest.fixture(autouse=True)
def _in_a_folder_with_a_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run("keygen", "key")


def run(*arguments: str) -> Result:
    return CliRunner().invoke(audit, arguments, catch_exceptions=False)


def open_log(**settings: Any) -> AuditLog:
    usual: dict[str, Any] = {"file": str(LOG), "signing_key_file": "key", "reserve_bytes": 0}
    return AuditLog(AuditConfig(**usual | settings))


def write_run(count: int = 5, who: str = "alice") -> None:
    """Append a start, ``count`` records and a close."""
    log = open_log(interval_ms=60_000)
    for number in range(count):
        log.record(who, "OpenSession", "chat", "ok", session=number)
    log.close()


def record_and_wait(log: AuditLog) -> None:
    before = log.counters()["audit_records"]
    log.record("alice", "Drain", "agent", "ok")
    wait_until(lambda: log.counters()["audit_records"] > before, pause_s=0.002)


def records() -> list[Record]:
    return [json.loads(line) for line in LOG.read_text().splitlines()]


def found(*options: str, part: str = "problems") -> list[tuple[str, int]]:
    files = sorted(map(str, Path().glob("audit.log*")))
    result = run("verify", *files, "--public-key=key.pub", "--json", *options)
    verdict = json.loads(result.output)
    assert result.exit_code == bool(verdict["problems"]) == (not verdict["intact"])
    return [(each["kind"], each["record"]) for each in verdict[part]]


def warnings() -> list[str]:
    assert found() == []
    return [kind for kind, _ in found(part="warnings")]


def forged(record: Record, **changes: object) -> Record:
    return record | changes | {"hash": hash_of(record | changes)}


def test_a_released_log_without_addresses_verifies() -> None:
    old = Path(__file__).with_name("audit_format_1")
    assert run("verify", f"{old}.txt", f"--public-key={old}.pub").exit_code == 0


def test_the_chain_covers_an_address() -> None:
    write_run(1)
    log = open_log()
    log.record("alice", "Drain", "agent", "ok", "192.0.2.8:40000")
    log.close()
    assert "address" not in records()[1]
    assert found() == []
    LOG.write_text(LOG.read_text().replace("192.0.2.8", "192.0.2.9"))
    assert found() != []


def test_without_a_file_nothing_happens() -> None:
    log = AuditLog(AuditConfig())
    log.record("a", "b", "c", "ok")
    log.close()
    assert not any(log.counters().values())


def test_the_chain_continues_over_restarts() -> None:
    write_run()
    write_run(who="bob")
    Path("key").unlink()
    assert warnings() == []
    assert [r["identity"] for r in records() if "identity" in r] == ["alice"] * 5 + ["bob"] * 5
    assert "is intact up to" in run("verify", str(LOG), "--public-key=key.pub").output


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (lambda x: [*x[:2], x[2].replace("alice", "bob"), *x[3:]], ("changed", 3)),
        (lambda x: [*x[:2], '{"identity":"bob",' + x[2][1:], *x[3:]], ("changed", 3)),
        (lambda x: [*x[:2], line_of(forged(json.loads(x[2]), target="")), *x[3:]], ("changed", 3)),
        (lambda x: [*x[:2], "[" * 200_000 + "\n", *x[2:]], ("changed", 3)),
        (lambda x: x[:2] + x[4:], ("removed", 3)),
        (lambda x: x[2:], ("removed", 1)),
        (lambda x: [*x[:2], x[3], x[2], *x[4:]], ("reordered", 3)),
        (lambda x: x[:3] + x[2:], ("repeated", 3)),
        (lambda x: x[:2], ("cut_off", 2)),
        (lambda x: x[:1], ("cut_off", 2)),
        (lambda x: x[:0], ("unsigned", 1)),
    ],
)
def test_verify_names_the_record(edit: Callable[[Lines], Lines], expected: tuple[str, int]) -> None:
    write_run()
    LOG.write_text("".join(edit(LOG.read_text().splitlines(keepends=True))))
    assert found() == [expected]


@pytest.mark.slow
def test_a_flipped_bit_is_noticed() -> None:
    write_run(1)
    whole, rng = LOG.read_bytes(), Random(1)
    for place in rng.sample(range(len(whole) - 1), 150):
        damaged = bytearray(whole)
        damaged[place] ^= 1 << rng.randrange(8)
        LOG.write_bytes(damaged)
        assert found(), place


def test_a_chain_that_is_hashed_anew_fails_at_the_signature() -> None:
    write_run()
    chain = records()
    for index in range(1, len(chain)):
        chain[index] = forged(chain[index], identity="bob", prev=chain[index - 1]["hash"])
    LOG.write_text("".join(map(line_of, chain)))
    assert found("--live")[0] == ("bad_signature", 2)


def test_only_a_head_reveals_an_older_state() -> None:
    write_run(0)
    older = LOG.read_bytes()
    write_run(0)
    assert found("--save-head=head") == found("--head=head") == []
    LOG.write_bytes(older)
    assert found() == []
    assert found("--save-head=head") == found("--head=head") == [("rolled_back", 3)]
    write_run()
    assert found("--head=head") == [("rolled_back", 4)]
    with pytest.raises(ConfigError, match="not one record"):
        found(f"--save-head={LOG}")


@pytest.mark.parametrize(("given", "saved"), [("older", "newer"), ("newer", "older")])
def test_a_given_head_and_a_saved_one_are_both_checked(given: str, saved: str) -> None:
    write_run(0)
    older = LOG.read_bytes()
    assert found("--save-head=older") == []
    write_run(0)
    assert found("--head=older", "--save-head=newer") == []
    head = Path(saved).read_bytes()
    LOG.write_bytes(older)
    assert found(f"--head={given}", f"--save-head={saved}") == [("rolled_back", 3)]
    assert Path(saved).read_bytes() == head


def test_text_stays_text() -> None:
    text = '"}\n{"seq":9}\r\x1b[2J[red]\x7f\x9b\u202e\u2028\udc80'
    log = open_log()
    log.record(text, text, "\U0001f600" * 100_000, text, seq=1)
    log.close()
    assert warnings() == []
    assert set(LOG.read_bytes()) <= {10, *range(32, 127)}
    assert records()[1]["identity"] == text
    LOG.write_text(line_of(forged(records()[1], kind="gap", lost={text: 1})))
    shown = run("verify", str(LOG), "--public-key=key.pub").output
    assert "\\x1b[2J[red]" in shown


@pytest.mark.hard
@pytest.mark.slow
def test_the_chain_continues_after_kill_9() -> None:
    program = (
        "import os; from dpu_agent.security.audit import *\n"
        "log = AuditLog(AuditConfig('audit.log', 'key', interval_ms=1))\n"
        "while not log.counters()['audit_records']: log.record('a', 'b', 'c', 'ok')\n"
        "os.kill(os.getpid(), 9)"
    )
    assert subprocess.call([sys.executable, "-c", program]) == -signal.SIGKILL
    assert found("--live") == []
    write_run()
    assert "not_closed" in warnings()


def test_a_restart_appends_to_a_write_that_was_torn_anywhere() -> None:
    write_run(2)
    whole = LOG.read_bytes()
    ends = [place for place, byte in enumerate(whole) if byte == ord("\n")]
    for length in (3, *ends, *Random(2).sample(range(len(whole)), 10)):
        LOG.write_bytes(whole[:length])
        write_run(0)
        assert LOG.read_bytes().startswith(whole[:length])
        assert bool(warnings()) == (length < len(whole) - 1)


def test_a_restart_does_not_sign_an_added_record() -> None:
    write_run()
    chain = records()
    added = forged(chain[1], seq=len(chain) + 1, prev=chain[-1]["hash"])
    LOG.write_text("".join(map(line_of, [*chain, added])))
    write_run(0)
    assert records()[-2]["prev"] == chain[-1]["hash"]
    assert warnings() == ["torn"]


@pytest.mark.parametrize("recovers", [True, False])
def test_a_full_disk_and_a_flood_leave_a_counted_gap(
    recovers: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = os.write

    def write_until_full(descriptor: int, data: bytes) -> int:
        if threading.current_thread().name != "kvlane-audit":
            return write(descriptor, data)
        if LOG.stat().st_size:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, data[:50])

    monkeypatch.setattr(os, "write", write_until_full)
    log = open_log(interval_ms=1, queue_records=10)
    wait_until(lambda: log.counters()["audit_write_errors"], pause_s=0.002)
    for _ in range(100):
        log.record_data("bob", "RETRIEVE", "chat", "ok")
        log.record_data("bob", "STORE", "chat", "denied")
        log.record("bob", "Drain", "agent", "denied")
    log.record("alice", "Drain", "agent", "ok")
    if recovers:
        monkeypatch.setattr(os, "write", write)
    log.close()
    assert log.counters()["audit_lost_records"] == (270 if recovers else 301)
    if recovers:
        assert warnings() == ["gap"]
        lost = dict.fromkeys(("data", "data_refusal", "control_refusal"), 90)
        assert [r["lost"] for r in records() if "lost" in r] == [lost]
        assert Counter(r.get("identity") for r in records())["alice"] == 1


def test_samples_leave_the_last_room_to_control_records() -> None:
    log = open_log(reserve_bytes=1 << 62)
    log.record_data("bob", "RETRIEVE", "chat", "ok")
    log.record("alice", "Drain", "agent", "ok")
    log.close()
    assert [r["identity"] for r in records() if "identity" in r] == ["alice"]
    assert warnings() == ["gap"]


def test_rotated_files_form_one_chain() -> None:
    log = open_log(interval_ms=1, rotate_bytes=1)
    for _ in range(3):
        record_and_wait(log)
    log.close()
    LOG.rename(f"{LOG}.{records()[-1]['seq']:016}")  # as after a crash within a rotation
    write_run()
    first, second, third, *_ = sorted(Path().glob("audit.log.*"))
    Path("head").write_text(first.read_text())
    Path(f"{third}.gz").write_bytes(gzip.compress(third.read_bytes()))
    third.unlink()
    assert warnings() == []
    second.unlink()
    assert found() == [("removed", 2)]
    first.unlink()
    assert found("--first-record=5") == []
    assert found("--first-record=5", "--head=head") == [("head_unchecked", 1)]


def test_the_agent_follows_a_rename() -> None:
    log = open_log(interval_ms=1)
    record_and_wait(log)
    LOG.rename("audit.log.1")
    log.close()
    assert [record["kind"] for record in records()] == ["continue", "close"]
    assert warnings() == []


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".1", "-20270101", ".old", ".1.gz"])
@pytest.mark.parametrize("has_crashed", [False, True])
def test_the_chain_continues_after_a_rotation_while_stopped(suffix: str, has_crashed: bool) -> None:
    log = open_log(interval_ms=1, rotate_bytes=1)  # the agent's own rotated files are older
    record_and_wait(log)
    log.close()
    write_run()
    content = b"".join(LOG.read_bytes().splitlines(keepends=True)[: -1 if has_crashed else None])
    Path(f"{LOG}{suffix}").write_bytes(gzip.compress(content) if "gz" in suffix else content)
    LOG.unlink()
    write_run()
    assert warnings() == (["not_closed", "torn"] if has_crashed else [])


def test_a_rotated_file_of_another_key_or_a_broken_archive_is_not_continued() -> None:
    write_run()
    LOG.rename("audit.log.1")
    Path("audit.log.2.gz").write_bytes(gzip.compress(b"{}" * 99)[:20])
    run("keygen", "other")
    open_log(signing_key_file="other").close()
    assert records()[0]["seq"] == 1


def test_keys_and_heads_among_the_files_are_passed_over() -> None:
    write_run()
    assert found("--save-head=head") == []
    write_run()
    result = run("verify", *map(str, Path().iterdir()), str(LOG), "--public-key=key.pub")
    assert result.exit_code == 0
    for told in "key:1: warning: the file is a key", "key.pub:1: warning", "is a saved head":
        assert told in result.output
    with pytest.raises(ConfigError, match="key is a key; name the log"):
        run("verify", "key", "--public-key=key.pub")
    LOG.write_text(Path("key.pub").read_text() + LOG.read_text())
    assert found()[0] == ("changed", 1)


@pytest.mark.parametrize("rotate_bytes", [0, 1])
def test_the_files_of_two_chains_are_named(rotate_bytes: int) -> None:
    log = open_log(interval_ms=1, rotate_bytes=rotate_bytes)
    record_and_wait(log)
    log.close()
    LOG.rename("archived")
    write_run()
    with pytest.raises(ConfigError, match=r"archived and audit\.log are of two chains"):
        found("archived")
    assert found() == []


def test_unusable_files_are_refused_and_left_alone() -> None:
    log, key = open_log(), Path("key").read_bytes()
    with pytest.raises(ConfigError, match="another agent"):
        open_log()
    log.close()
    run("keygen", "other")
    for settings, message in (
        ({"signing_key_file": "other"}, "not signed by"),
        ({"signing_key_file": "key.pub"}, "no Ed25519 private key"),
        ({"signing_key_file": "absent"}, "cannot be read"),
        ({"signing_key_file": ""}, "has no signing key"),
        ({"file": "key"}, "no audit log"),
        ({"file": "absent/log"}, "cannot be opened"),
    ):
        with pytest.raises(ConfigError, match=message):
            open_log(**settings)
    with pytest.raises(ConfigError, match="File exists"):
        run("keygen", "key")
    assert Path("key").read_bytes() == key
    assert {path.stat().st_mode & 0o777 for path in (LOG, Path("key"))} == {0o600}
    assert found("--public-key=other.pub")[0] == ("bad_signature", 1)

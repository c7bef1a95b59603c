"""The write budget of a real agent, and of a virtual replay."""

import json

import numpy as np
import pytest
from click.testing import CliRunner

from host_driver import KeyStatus
from kvlane_tools.command_line.main import main
from tests.support.backup.backups import BLOCK_BYTES, disks, found, run, running, store, target_in
from tests.support.conversations.chats import heard, host, say, stats

SPENT = "--set=nvme.drive_writes_per_day=0.0001"
"""The credit ends with the first write."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout",
    [
        pytest.param((), id="lru"),
        pytest.param(
            ("--set=hbm.capacity_bytes=1MiB", "--set=hbm.policy=lfu", "--set=store.policy=lfu"),
            id="three tiers that evict the newest",
        ),
    ],
)
def test_a_spent_budget_skips_cache_and_keeps_every_promise(tmp_path, layout):
    options = *disks(tmp_path / "files"), target_in(tmp_path / "target"), SPENT, *layout
    cache, kept = list(range(1000, 1300)), list(range(150))
    with running(*options, memory="1MiB") as agent, host(agent) as dpu:
        said = say(chat := dpu.conversation("a"), 0, 40, commits=False)
        assert (store(agent, cache, persistent=False) == KeyStatus.OK).all()
        store(agent, kept[:9], persistent=False)
        assert np.isin(store(agent, kept), (KeyStatus.OK, KeyStatus.EXISTS)).all()  # beyond memory
        said += say(chat, 1, 5)
        counters = stats(agent).device_counters
        assert counters["nvme_skipped"] > 250
        assert counters["nvme_dropped"] == 0
        assert counters["nvme_device_written_bytes"] < 230 * BLOCK_BYTES
        status = CliRunner().invoke(main, ["status", agent.control]).output
        assert "budget 0.0001 DWPD" in " ".join(status.split())
        run(agent, "backup create")
    with running(*options, memory="1MiB") as agent, host(agent) as dpu:
        assert (found(agent, kept), heard(dpu.conversation("a"))) == (kept, said)
    restored = *disks(tmp_path / "new"), target_in(tmp_path / "target", "restore_from"), SPENT
    with running(*restored, *layout, memory="1MiB") as agent:
        assert found(agent, kept) == kept


def replay(tmp_path, *options, exit_code=0):
    """Replay chats of which only the short ones go on."""
    rng, rows, next_id = np.random.default_rng(0), [], 0
    for number in range(3000):
        blocks = list(range(next_id, next_id := next_id + int(rng.choice((3, 12)))))
        for turn in range(1 + (len(blocks) == 3)):
            rows.append(
                (number + 40 * turn, [*blocks, *range(10**6 + number, 10**6 + number + turn)])
            )
    lines = (
        {
            "timestamp": 2000 * at,
            "input_length": 512 * len(ids),
            "output_length": 1,
            "hash_ids": ids,
        }
        for at, ids in sorted(rows)
    )
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(map(json.dumps, lines)))
    words = "replay", "--virtual", str(trace), "--block-bytes=1MiB", "--policies=lru", "--scales=1"
    result = CliRunner().invoke(main, [*words, "--tier=dram=32MiB", *options])
    assert result.exit_code == exit_code, result.output
    return result.stdout if not exit_code else result.output


def test_a_replay_keeps_its_budget_and_learns_which_blocks_return(tmp_path):
    free = json.loads(replay(tmp_path, "--tier=nvme=8GiB", "--json"))["wear"]
    budget = free["unlimited"]["drive_writes_per_day"] / 2
    options = "--tier=nvme=8GiB", f"--drive-writes-per-day={budget}"
    wear = json.loads(replay(tmp_path, *options, "--json"))["wear"]
    assert wear["replayed"] == wear["learnt"][2] == free["learnt"][2]
    assert wear["replayed"]["drive_writes_per_day"] == pytest.approx(budget, rel=0.05)
    assert wear["replayed"]["prefix_hit_rate"] > 0.9 * free["unlimited"]["prefix_hit_rate"]
    assert wear["at_random"][2]["prefix_hit_rate"] < 0.5 * free["unlimited"]["prefix_hit_rate"]
    assert "blocks skipped" in replay(tmp_path, *options, f"--report={tmp_path / 'page.html'}")
    assert "Prefix hit rate against SSD wear" in (tmp_path / "page.html").read_text()


def test_a_replay_refuses_a_budget_without_files(tmp_path):
    assert "needs --tier nvme" in replay(tmp_path, "--drive-writes-per-day=1", exit_code=2)

"""A restore displaces no present conversation, and exits with 1 if any lacks room."""

import pytest

from tests.support.backup.backups import disks, found, run, running, store, target_in
from tests.support.conversations.chats import figure, heard, host, rows_for, say, stats, tokens_of
from tests.support.waiting import wait_until

CATALOGUE_BYTES = 1 << 20
SMALL_CATALOGUE = f"--set=conversations.catalogue_bytes={CATALOGUE_BYTES}"
SAVED = {"team-a": range(45), "team-b": range(45, 50)}
"""They overfill the small catalogue. Those of team-b are held."""
PERSISTENT = list(range(128))


def converse(agent, tenant, numbers, *, holds=False):
    with host(agent, tenant, block_tokens=256) as dpu:
        for number in numbers:
            chat = dpu.conversation(str(number))
            tokens = tokens_of(number, 4096)
            chat.append(tokens, rows_for(tokens, 16))
            chat.commit()
            if holds:
                chat.hold(3600)


def count_whole(agent, tenant, numbers):
    with host(agent, tenant, block_tokens=256) as dpu:
        return sum(len(dpu.conversation(str(each)).read().tokens) == 4096 for each in numbers)


def assert_displaces_nothing(agent):
    """Collection displaces only above 80 %, so no later step of it will."""
    assert figure(agent, "catalogue_bytes") <= 0.8 * CATALOGUE_BYTES
    assert figure(agent, "displaced_total") == 0


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    with running(*disks(folder / "files"), target_in(folder / "target")) as agent:
        for tenant, numbers in SAVED.items():
            converse(agent, tenant, numbers, holds=tenant == "team-b")
        store(agent, PERSISTENT, "team-c")
        run(agent, "backup create")
    return folder / "target"


@pytest.mark.parametrize(
    ("tenant", "option", "held"),
    [("team-a", "", 5), pytest.param("other", "--tenant team-a", 0, marks=pytest.mark.slow)],
)
def test_a_crowded_catalogue_keeps_its_conversations(target, tmp_path, tenant, option, held):
    with running(*disks(tmp_path / "files"), target_in(target), SMALL_CATALOGUE) as agent:
        converse(agent, tenant, range(100, 120))
        done = run(agent, f"backup restore {option}", 1)
        assert "raise conversations.catalogue_bytes" in " ".join(done["notes"])
        converse(agent, tenant, [120])
        assert_displaces_nothing(agent)
        assert count_whole(agent, tenant, range(100, 121)) == 21
        assert count_whole(agent, "team-b", SAVED["team-b"]) == held
        unheld = count_whole(agent, "team-a", SAVED["team-a"])
        assert done["conversations"] == held + unheld > 0
        assert done["skipped_conversations"] == len(SAVED["team-a"]) - unheld


@pytest.mark.slow
def test_a_start_reports_the_skipped_conversations_and_more_room_brings_them(target, tmp_path):
    options = *disks(tmp_path / "files"), target_in(target, "restore_from")
    with running(*options, SMALL_CATALOGUE) as agent:
        wait_until(lambda: "restore_incomplete" in stats(agent).conditions)
        assert "do not fit the catalogue" in stats(agent).conditions["restore_incomplete"]
        assert figure(agent, "held") == len(SAVED["team-b"])
        run(agent, "backup restore", 1)
        assert_displaces_nothing(agent)
    with running(*options) as agent:
        run(agent, "backup restore")
        assert count_whole(agent, "team-a", SAVED["team-a"]) == len(SAVED["team-a"])


@pytest.mark.slow
def test_held_conversations_fill_a_catalogue_that_has_no_others(target):
    with running(target_in(target), SMALL_CATALOGUE) as agent:
        number = 100
        while figure(agent, "catalogue_bytes") < 0.75 * CATALOGUE_BYTES:
            converse(agent, "other", [number], holds=True)
            number += 1
        assert run(agent, "backup restore --tenant team-b")["conversations"] == 5


@pytest.mark.slow
@pytest.mark.parametrize("has_files", [False, True])
def test_a_full_tier_evicts_other_blocks_than_those_of_conversations(target, tmp_path, has_files):
    options = [target_in(target), "--policy=lru"]
    if has_files:
        options += *disks(tmp_path / "files", capacity="16MiB"), "--nvme-segment=1MiB"
        options.append("--set=nvme.policy=lru")
    with running(*options, memory="1MiB" if has_files else "14MiB") as agent, host(agent) as dpu:
        said = say(dpu.conversation("a"), 0, 1024)
        for first in range(0, 336, 8):
            store(agent, range(first, first + 8), persistent=False)
        run(agent, "backup restore --tenant team-c")
        assert heard(dpu.conversation("a")) == said
        assert found(agent, PERSISTENT, "team-c") == PERSISTENT


@pytest.mark.slow
def test_a_full_tier_loses_nothing_for_conversations_that_the_catalogue_cannot_take(target):
    with running(target_in(target), "--policy=lru", SMALL_CATALOGUE, memory="7MiB") as agent:
        numbers = []
        while figure(agent, "catalogue_bytes") <= 0.75 * CATALOGUE_BYTES:
            numbers.append(100 + len(numbers))
            converse(agent, "other", numbers[-1:])
        assert "do not fit the catalogue" in str(run(agent, "backup restore", 2))
        assert count_whole(agent, "other", numbers) == len(numbers)


@pytest.mark.slow
def test_a_tier_full_of_conversations_reports_their_evicted_blocks(target):
    with running(target_in(target), "--policy=lru") as agent, host(agent) as dpu:
        for number in range(12):
            say(dpu.conversation(str(number)), number, 1024)
        done = run(agent, "backup restore --tenant team-c", 1)
        assert done["evicted_conversation_blocks"] > 0
        assert found(agent, PERSISTENT, "team-c") == PERSISTENT

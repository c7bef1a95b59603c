"""No damage of a catalogue gives a wrong answer, and files of version 1 gain their checksums."""

import errno
import itertools
import os
import shutil
import tarfile
from contextlib import nullcontext, suppress
from pathlib import Path

import apsw
import pytest

from dpu_agent.conversations import database
from dpu_agent.conversations.catalogue import CONSENT_FILE, require_sound
from dpu_agent.conversations.checked_pages import PAGE_BYTES
from dpu_agent.conversations.database import DRAFT, FILE, Database, has_checksums
from dpu_agent.conversations.page_sums import SUFFIX, PageSums
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import StorageError
from tests.support.conversations.catalogues import WAL, commit, opened

SUMS, UNVERIFIED = FILE + SUFFIX, "conversations_unverified"
VERSION_1 = Path(__file__).with_name("catalogues_version_1.tar.xz")
"""Ten commits as ``commit`` makes them, by the release b13381e."""
QUERIES = (
    "SELECT * FROM conversations",
    "SELECT * FROM nodes",
    "SELECT id FROM conversations WHERE name > ''",
    "SELECT id FROM conversations INDEXED BY by_use WHERE is_held = 0",
    "SELECT id FROM nodes INDEXED BY by_key WHERE stored_key > ''",
)


def answers(catalogue):
    with catalogue.explained():
        return [catalogue.run(each) for each in QUERIES]


def filled(root, parity, commits=10):
    with opened(root, parity) as catalogue:
        for number in range(commits):
            commit(catalogue, number, durable=number == commits - 1)
        return answers(catalogue)


def flip(path, at):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 4]), at)


def harmed_in_turn(tmp_path, header):
    """Flip a bit in some bytes of the header, and in each page."""
    size = (tmp_path / "sound/0" / FILE).stat().st_size
    for at in [*header, *range(PAGE_BYTES - 9, size, PAGE_BYTES)]:
        root = shutil.copytree(tmp_path / "sound", tmp_path / f"at-{at}")
        flip(root / "0" / FILE, at)
        yield root


@pytest.mark.slow
def test_without_parity_damage_fails_the_start_or_the_read_and_a_scrub_finds_it(tmp_path):
    right, errors = filled(tmp_path / "sound", 0), []
    for root in harmed_in_turn(tmp_path, range(100)):
        try:
            with opened(root, 0) as catalogue:
                catalogue.scrub()
                assert "conversations_damaged" in catalogue.causes()
                assert catalogue.losses == 1
                assert answers(catalogue) == right
        except StorageError as error:
            errors.append(str(error))
    assert errors
    assert [each for each in errors if f"{FILE} is damaged" not in each] == []


@pytest.mark.slow
@pytest.mark.parametrize("finder", ["read", "write", "scrub", "count"])
def test_a_sound_mirror_wins_whichever_page_is_damaged(tmp_path, finder):
    filled(tmp_path / "sound", 1)
    right = filled(tmp_path / "right", 1, 11)
    for root in harmed_in_turn(tmp_path, [20, 63]):
        with opened(root, 1) as catalogue:
            if finder == "scrub":
                catalogue.scrub()
            elif finder == "read":
                answers(catalogue)
            elif finder == "count":
                assert catalogue.counts()["listed_blocks"] == 10
            commit(catalogue, 10)
            assert (answers(catalogue), catalogue.causes(), catalogue.losses) == (right, {}, 0)
            catalogue.scrub()
        for path in root.glob(f"*/{FILE}"):
            (mirror := Database(path)).check()
            assert [mirror.run(each) for each in QUERIES] == right
            mirror.close()


@pytest.mark.parametrize("parity", [0, 1])
def test_the_counts_follow_commits_replacements_and_rollbacks(tmp_path, parity):
    with opened(tmp_path, parity) as catalogue:
        for number in (0, 1, 2):
            commit(catalogue, number)
            record = ConversationRecord(facts={"id": b"x", "leases": {"a": 1} if number else {}})
            with catalogue.transaction():
                catalogue.save(record, 0, 0)
            with suppress(InterruptedError), catalogue.transaction():
                catalogue.run("DELETE FROM nodes")
                raise InterruptedError
            rows = [
                catalogue.number(f"SELECT count(*) FROM {e}") for e in ("conversations", "nodes")
            ]
            counts = catalogue.counts()
            assert [counts["kept"] + counts["copies"], counts["listed_blocks"]] == rows
            assert counts["held"] == bool(number)


@pytest.mark.parametrize("parity", [0, 1])
def test_a_checkpoint_passes_on_no_damage_of_the_write_ahead_log(tmp_path, parity):
    with opened(tmp_path, parity) as catalogue:
        commit(catalogue, 0)
        right, path = answers(catalogue), tmp_path / "0" / WAL
        flip(path, path.read_bytes().rindex(b"tokens 0"))
        if parity:
            catalogue.wipe_journal()
            assert (catalogue.scrub(), answers(catalogue), catalogue.causes()) == (0, right, {})
        else:
            with pytest.raises(StorageError, match="is damaged"), catalogue.explained():
                catalogue.wipe_journal()
    with opened(tmp_path, parity) as catalogue:
        assert catalogue.losses == 1 - parity
        if parity:
            assert answers(catalogue) == right
        else:  # the failed checkpoint has written a part of the lost commit
            with pytest.raises(StorageError, match="not the one last written"):
                answers(catalogue)


def test_an_older_sound_mirror_outlasts_a_newer_damaged_one_and_the_loss_is_told(tmp_path):
    right = filled(tmp_path, 1)
    older = {path: path.read_bytes() for path in tmp_path.glob(f"1/{FILE}*")}
    with opened(tmp_path, 1) as catalogue:
        commit(catalogue, 10)
    for path, content in older.items():
        path.write_bytes(content)
    flip(path := tmp_path / "0" / FILE, path.read_bytes().index(b"tokens 0"))
    for _ in range(2):  # an opening erases no evidence
        with opened(tmp_path, 1) as catalogue:
            assert (answers(catalogue), catalogue.lost_changes) == (right, 1)
            assert catalogue.losses == 1


def test_damage_in_all_mirrors_costs_only_the_calls_that_need_the_page(tmp_path):
    filled(tmp_path, 1)
    for path in tmp_path.glob(f"*/{FILE}"):
        flip(path, path.read_bytes().index(b"tokens 0"))
    with opened(tmp_path, 1) as catalogue:
        for _ in range(2):
            with pytest.raises(StorageError, match="is damaged"):
                answers(catalogue)
        assert (len(catalogue.records("1")), catalogue.losses) == (10, 1)
        assert list(catalogue.causes()) == ["conversations_damaged"]


def with_stale_pages(tmp_path, parity):
    """Undo the last write of each page in turn, as an SSD does that drops it."""
    filled(sound := tmp_path / "sound", parity)
    older = (sound / "0" / FILE).read_bytes()
    with opened(sound, parity) as catalogue:
        commit(catalogue, 10)
        right = answers(catalogue)
    newer = (sound / "0" / FILE).read_bytes()
    pages = [slice(at, at + PAGE_BYTES) for at in range(0, len(older), PAGE_BYTES)]
    changed = [page for page in pages if older[page] != newer[page]]
    assert len(changed) > 5
    for page in changed:
        root = shutil.copytree(sound, tmp_path / f"stale-{page.start}")
        (root / "0" / FILE).write_bytes(newer[: page.start] + older[page] + newer[page.stop :])
        yield root, right


def test_without_parity_a_stale_page_is_damage(tmp_path):
    for root, _ in with_stale_pages(tmp_path, 0):
        with pytest.raises(StorageError, match="is damaged"), opened(root, 0) as catalogue:  # noqa: PT012
            catalogue.scrub()
            raise StorageError(catalogue.damage)


@pytest.mark.slow
@pytest.mark.parametrize("has_sums", [True, False])
def test_a_sound_mirror_stands_in_for_a_stale_page(tmp_path, has_sums):
    for root, right in with_stale_pages(tmp_path, 1):
        if not has_sums:
            (root / "0" / SUMS).unlink()
        with opened(root, 1) as catalogue:
            assert (answers(catalogue), catalogue.causes()) == (right, {})


def test_a_write_that_is_dropped_while_the_catalogue_is_open_is_damage(tmp_path):
    filled(tmp_path, 0)
    with opened(tmp_path, 0) as catalogue:
        older = (path := tmp_path / "0" / FILE).read_bytes()
        commit(catalogue, 10)
        catalogue.wipe_journal()
        with path.open("r+b") as file:
            file.write(older)
        catalogue.scrub()
        assert "not the one last written" in catalogue.causes()["conversations_damaged"]


def test_an_earlier_file_serves_once_the_later_checksums_are_removed(tmp_path):
    right = filled(tmp_path, 0)
    older = (path := tmp_path / "0" / FILE).read_bytes()
    with opened(tmp_path, 0) as catalogue:
        commit(catalogue, 10)
    path.write_bytes(older)
    with pytest.raises(StorageError, match=f"remove {SUMS}"), opened(tmp_path, 0):
        pass
    path.with_name(SUMS).unlink()
    path.with_name(CONSENT_FILE).touch()
    with opened(tmp_path, 0) as catalogue:
        assert (answers(catalogue), catalogue.lost_changes) == (right, 1)


def accept_after_refusals(root, parity):
    for _ in range(2):  # a refused opening erases no evidence
        with pytest.raises(StorageError, match=f"{CONSENT_FILE}|is damaged"), opened(root, parity):
            pass
    (root / "0" / CONSENT_FILE).touch()


@pytest.mark.parametrize("parity", [0, 1])
def test_each_opening_counts_a_loss_until_the_consent_is_spent(tmp_path, parity):
    right = filled(tmp_path, parity)
    for path in [tmp_path / "0" / SUMS, *tmp_path.glob(f"[12]/{FILE}*")]:
        path.unlink()
    accept_after_refusals(tmp_path, parity)
    for losses, is_spent in (1, False), (1, True), (0, False):
        with opened(tmp_path, parity) as catalogue:
            assert (answers(catalogue), catalogue.losses) == (right, losses)
            if is_spent:
                catalogue.spend_consent()


@pytest.mark.parametrize("harm", ["flipped", "removed", "cut off"])
def test_damaged_checksums_are_repaired_and_a_start_needs_consent(tmp_path, harm):
    right = filled(tmp_path, 0)
    sound = (path := tmp_path / "0" / SUMS).read_bytes()
    for is_running in False, True:
        with opened(tmp_path, 0) if is_running else nullcontext() as running:
            if harm == "flipped":
                flip(path, 9)
            elif harm == "removed":
                path.unlink()
            else:
                path.write_bytes(sound[:100])
            if not is_running:
                with pytest.raises(StorageError, match=CONSENT_FILE):
                    require_sound([path.parent])
                accept_after_refusals(tmp_path, 0)
                require_sound([path.parent])
            with nullcontext(running) if is_running else opened(tmp_path, 0) as catalogue:
                catalogue.scrub()
                assert answers(catalogue) == right
                assert list(catalogue.causes()) == ([] if is_running else [UNVERIFIED])
                assert path.read_bytes() == sound
                catalogue.spend_consent()


@pytest.mark.slow
@pytest.mark.parametrize("parity", [0, 1])
def test_a_stale_page_without_checksums_or_a_mirror_needs_consent(tmp_path, parity):
    causes = set()
    for root, _ in with_stale_pages(tmp_path, parity):
        for path in [root / "0" / SUMS, *root.glob(f"[12]/{FILE}*")]:
            path.unlink()
        accept_after_refusals(root, parity)
        with suppress(StorageError), opened(root, parity) as catalogue:
            assert UNVERIFIED in catalogue.causes()
            causes |= catalogue.causes().keys()
    assert "conversations_damaged" in causes


def test_doctor_finds_each_stale_page_and_changes_nothing(tmp_path):
    for root, _ in with_stale_pages(tmp_path, 0):
        before = {path: path.read_bytes() for path in root.glob("0/*")}
        with pytest.raises(StorageError, match="not the one last written"):
            require_sound([root / "0"])
        assert before == {path: path.read_bytes() for path in root.glob("0/*")}
    require_sound([tmp_path / "sound/0"])


@pytest.mark.parametrize("parity", [0, 1])
def test_a_kill_in_a_checkpoint_that_adds_pages_is_no_condition(tmp_path, monkeypatch, parity):
    def killed(_):
        shutil.copytree(tmp_path / "running", tmp_path / "killed", dirs_exist_ok=True)

    filled(tmp_path / "running", 0)
    with monkeypatch.context() as patch, opened(tmp_path / "running", 0) as catalogue:
        for number in range(10, 100):
            commit(catalogue, number, durable=False)
        right = answers(catalogue)
        patch.setattr(PageSums, "_write_unsaved", killed)
    assert database.lacks_sums(tmp_path / "killed/0" / FILE)
    require_sound([tmp_path / "killed/0"])
    with opened(tmp_path / "killed", parity) as catalogue:  # with parity, it lacks its mirror
        assert (answers(catalogue), catalogue.causes()) == (right, {})


@pytest.mark.parametrize("end", ["killed", "refused"])
def test_a_checkpoint_that_does_not_save_its_checksums_loses_nothing(tmp_path, monkeypatch, end):
    def full(_):
        shutil.copytree(tmp_path / "refused", tmp_path / "killed", dirs_exist_ok=True)
        raise OSError(errno.ENOSPC, "No space left on device")

    right = filled(tmp_path / "right", 0, 11)
    filled(tmp_path / "refused", 0)
    with monkeypatch.context() as patch, opened(tmp_path / "refused", 0) as catalogue:
        commit(catalogue, 10)
        patch.setattr(PageSums, "_write_unsaved", full)
    if end == "refused":
        accept_after_refusals(tmp_path / end, 0)
    with opened(tmp_path / end, 0) as catalogue:
        catalogue.scrub()
        assert answers(catalogue) == right
        assert list(catalogue.causes()) == ([UNVERIFIED] if end == "refused" else [])


def of_version_1(folder, end, parity):
    with tarfile.open(VERSION_1) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (path := folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
    return folder / f"{end}-{parity}"


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("end", ["stopped", "killed"])
@pytest.mark.parametrize("parity", [0, 1])
def test_version_1_opens_whole_after_a_kill_at_any_step_of_its_upgrade(
    tmp_path, monkeypatch, end, parity
):
    right, root = filled(tmp_path / "right", parity), of_version_1(tmp_path, end, parity)
    numbers, kills = itertools.count(), []

    def after_a_copy(step):
        def copying(*arguments):
            kills.append(shutil.copytree(root, tmp_path / f"kill-{next(numbers)}"))
            return step(*arguments)

        return copying

    with monkeypatch.context() as patch:
        patch.setattr(database, "sync_directory", after_a_copy(database.sync_directory))
        patch.setattr(Database, "wipe_log", after_a_copy(Database.wipe_log))
        with opened(root, parity):
            pass
    assert len(kills) == 3 * (parity + 1)
    for each in [root, *kills]:
        with opened(each, parity) as catalogue:
            assert (answers(catalogue), catalogue.causes()) == (right, {})
            commit(catalogue, 10)
        assert [*map(has_checksums, each.glob(f"*/{FILE}"))] == [True] * (parity + 1)
        assert not [*each.glob(f"*/{DRAFT}*")]


@pytest.mark.parametrize("parity", [0, 1])
def test_version_1_serves_on_a_disk_without_room_for_its_upgrade(tmp_path, monkeypatch, parity):
    def full(*_):
        raise apsw.FullError("database or disk is full")

    right, root = filled(tmp_path / "right", parity, 11), of_version_1(tmp_path, "killed", parity)
    with monkeypatch.context() as patch:
        patch.setattr("dpu_agent.conversations.checked_pages._DatabaseFile.xWrite", full)
        with opened(root, parity) as catalogue:
            commit(catalogue, 10)
    assert not has_checksums(root / "0" / FILE)
    with opened(root, parity) as catalogue:
        assert (answers(catalogue), has_checksums(root / "0" / FILE)) == (right, True)

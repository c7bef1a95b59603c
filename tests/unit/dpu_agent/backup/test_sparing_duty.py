"""The duty to spare a backup, over restarts, failures and losses at awkward times."""

import pytest

from dpu_agent.backup.sparing_duty import SparingDuty
from kvlane.errors import StorageError


def spares(duty):
    calls = []
    duty.fulfil(lambda: calls.append(True))
    return bool(calls)


def test_a_loss_is_spared_once_whatever_restarts_and_fails(tmp_path):
    def refuse():
        raise StorageError("the target is away")

    duty = SparingDuty([str(tmp_path)], 0)
    assert not spares(duty)
    duty.note_loss()
    with pytest.raises(StorageError):
        duty.fulfil(refuse)
    assert [spares(SparingDuty([str(tmp_path)], 0)) for _ in range(2)] == [True, False]


def test_each_other_count_of_discarded_blocks_is_a_loss(tmp_path):
    spared = [spares(SparingDuty([str(tmp_path)], count)) for count in (3, 3, 5, 0, 0)]
    assert spared == [True, False, True, True, False]


def test_a_damaged_record_counts_as_a_loss(tmp_path):
    (tmp_path / "backup-duty.json").write_text("garbage")
    assert [spares(SparingDuty([str(tmp_path)], 0)) for _ in range(2)] == [True, False]


def test_a_loss_during_the_sparing_keeps_the_duty_open():
    (duty := SparingDuty((), 0)).note_loss()
    duty.fulfil(duty.note_loss)
    assert [spares(duty), spares(duty)] == [True, False]


def test_a_loss_during_a_checkpoint_spares_the_backups_on_both_sides():
    with (duty := SparingDuty((), 0)).checkpoint():
        duty.note_loss()
        assert spares(duty)
    assert [spares(duty), spares(duty)] == [True, False]

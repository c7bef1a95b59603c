"""The time that is left follows the recent speed, and the status puts it into words."""

from dpu_agent.cluster.replication.progress import Progress
from kvlane_tools.command_line.cluster_progress import drain_text, repair_text


def test_the_time_left_forgets_blocks_that_needed_no_transfer():
    now_s = 0
    progress = Progress(lambda: now_s)
    progress.reset(10_000)
    assert (progress.remaining_blocks, progress.remaining_s) == (10_000, 0)
    progress.advance(9000)
    for now_s in range(1, 201):  # noqa: B007 - the clock reads it
        progress.advance(2)
    assert (progress.remaining_blocks, progress.remaining_s) == (600, 300)
    progress.reset(0)
    assert (progress.remaining_blocks, progress.remaining_s) == (0, 0)


def test_the_status_names_the_time_left_and_nothing_without_work():
    figures = {"repair_remaining_blocks": 64e6, "repair_remaining_seconds": 476_837.2}
    assert repair_text(figures) == "running; 64,000,000 blocks to go, about 5 d 12 h"
    assert repair_text({"repairing": 1, "repair_remaining_blocks": 0}) == "running"
    assert drain_text({}) == repair_text({}) == ""

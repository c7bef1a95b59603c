"""The history gives the rates of the last hour, in few windows."""

from dpu_agent.base.interface import NamespaceTraffic
from dpu_agent.telemetry.metrics.history import History


class Steady:
    """An agent that stores 10 bytes a second, and looks up keys after its first minute."""

    now_s = 0

    def traffic(self):
        keys = 4 * max(self.now_s - 60, 0)
        return NamespaceTraffic(keys, keys // 2, 10 * self.now_s, 0, keys // 4, keys // 4, keys)

    def windows_after(self, seconds):
        history = History(lambda: (self.traffic(), False), lambda: self.now_s)
        for self.now_s in range(2, seconds + 1, 2):
            history.read()
        return history.windows()


def test_a_window_without_lookups_has_no_hit_rate():
    windows = Steady().windows_after(100)
    assert [each.hit_rate for each in windows] == [None] * 30 + [0.25] * 20
    assert {each.stored_bytes_per_s for each in windows} == {10}


def test_a_day_leaves_sixty_windows_of_the_last_hour():
    windows = Steady().windows_after(86_400)
    assert (len(windows), windows[-1].age_s) == (60, 0)
    assert 3500 < windows[0].age_s < 3600


def test_the_windows_leave_a_replay_out_once_an_engine_has_traffic():
    times = iter(range(0, 100, 2))
    traffic = [(NamespaceTraffic(stored_bytes=n), n > 10) for n in (0, 900, 4, 10)]
    history = History(iter(traffic).__next__, times.__next__)
    history.read()
    history.read()
    assert [each.stored_bytes_per_s for each in history.windows()] == [0, 2, 3]


def test_a_new_agent_has_one_empty_window():
    assert Steady().windows_after(0) == [(0, None, 0, 0)]

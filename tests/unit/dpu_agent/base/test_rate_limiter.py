"""The rate limiter charges real bytes, for all its senders together."""

from dpu_agent.base.rate_limiter import RateLimiter


def test_senders_at_one_time_share_the_rate():
    limiter = RateLimiter(0)
    assert [limiter.charge(nbytes, 100, 0) for nbytes in (100, 1, 299)] == [1, 1.01, 4]


def test_a_pause_earns_no_more_than_the_burst():
    limiter = RateLimiter(0, burst_s=1)
    assert [limiter.charge(100, 100, 60) for _ in range(2)] == [60, 61]


def test_a_rate_of_zero_demands_no_rest():
    assert RateLimiter(0).charge(1 << 40, 0, 5) <= 5


def test_a_higher_rate_pays_earlier_bytes_sooner():
    limiter = RateLimiter(0)
    assert [limiter.charge(1000, rate, 0) for rate in (1, 1000)] == [1000, 2]

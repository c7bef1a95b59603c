"""Calls that go on beside a test."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event


@contextmanager
def repeating(*calls):
    """Make each call once, and then again and again in a thread of its own."""
    has_ended = Event()

    def repeat(call):
        while not has_ended.is_set():
            call()

    for call in calls:
        call()
    with ThreadPoolExecutor(len(calls)) as pool:
        threads = [pool.submit(repeat, call) for call in calls]
        try:
            yield
        finally:
            has_ended.set()
        for thread in threads:
            thread.result()

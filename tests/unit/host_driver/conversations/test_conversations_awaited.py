"""The order of one conversation's awaited calls."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from host_driver.conversations.awaited import Conversation


class UnfairThreads(ThreadPoolExecutor):
    """Begins each call at once, and ends the newest first."""

    def __init__(self):
        super().__init__()
        self.begun = asyncio.LifoQueue()

    def submit(self, call, *arguments):
        result = Future()
        result.set_running_or_notify_cancel()
        self.begun.put_nowait((result, call, arguments))
        return result

    async def end(self, count):
        for _ in range(count):
            await asyncio.sleep(0)  # new tasks reach their call
            result, call, arguments = await self.begun.get()
            try:
                result.set_result(call(*arguments))
            except TypeError as error:
                result.set_exception(error)


@pytest.fixture
async def threads():
    threads = UnfairThreads()
    asyncio.get_running_loop().set_default_executor(threads)
    return threads


@pytest.fixture
def chat():
    """A conversation whose ``versions`` gives the appended tokens."""
    said = []
    calls = {"append": lambda tokens, _rows: said.extend(tokens), "versions": said.copy}
    return Conversation(SimpleNamespace(name="a", block_tokens=16, **calls))


async def test_gathered_calls_run_in_their_order(chat, threads):
    calls = asyncio.gather(chat.append([1], b""), chat.append([2], b""), chat.versions())
    await threads.end(3)
    assert await calls == [None, None, [1, 2]]


@pytest.mark.parametrize(("tokens", "appended"), [([1], [1]), (None, [])], ids=["ends", "fails"])
async def test_a_cancelled_call_ends_before_the_next_or_never_begins(
    chat, threads, tokens, appended
):
    running = asyncio.create_task(chat.append(tokens, b""))
    waiting = asyncio.create_task(chat.append([2], b""))
    await asyncio.sleep(0)
    running.cancel()
    waiting.cancel()
    await asyncio.wait([waiting])
    asked = asyncio.create_task(chat.versions())
    assert not running.done()  # its thread has the rows
    await threads.end(2)
    assert running.cancelled()
    assert await asked == appended
    assert threads.begun.empty()

"""The interface of peers. Every call checks its result and raises on failure."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

Keys = list[bytes]


class PeerUnavailableError(Exception):
    """The peer cannot run on this machine; the message gives the cause."""


class PeerFailedError(Exception):
    """A running peer has failed."""

    def __init__(self, name: str, why: str) -> None:
        super().__init__(f"{name}: {why}")
        self.name, self.why = name, why


class BlockClient(Protocol):
    """A client that moves blocks between a store and the caller's buffers."""

    def retrieve(self, keys: Keys, into: Sequence[Any]) -> Sequence[Any]:
        """Return each key's block, which may lie in ``into``, up to the first that is missing."""

    def store(self, keys: Keys, blocks: Sequence[Any]) -> None:
        """Store the blocks; raise if one is refused."""


class RequestClient(BlockClient, Protocol):
    """A client with the three calls of a request."""

    def match(self, keys: Keys) -> int:
        """Return the length of the stored prefix."""


def retrieve_all(client: BlockClient, keys: Keys, into: Sequence[Any]) -> None:
    """Fill the buffers, or raise ``RuntimeError``: a miss would distort the result."""
    if len(client.retrieve(keys, into)) != len(into):
        raise RuntimeError("a block is missing")


class BenchPeer:
    """A running product that kvlane is compared with. It consists of one or more processes."""

    name: str

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """Wrap a subclass's start; if the block fails, close everything that it has started."""
        self._processes: list[Any] = []
        with ExitStack() as self._undo:
            yield
            self._undo = self._undo.pop_all()

    def _own[T](self, process: T) -> T:
        """Pause, resume and close ``process`` together with this peer."""
        self._processes.insert(0, process)
        self._undo.callback(self._processes[0].close)
        return process

    def pids(self) -> list[int]:
        """Return the ids of the processes, each of which leads a process group."""
        return [pid for process in self._processes for pid in process.pids()]

    def pause(self) -> None:
        """Suspend the processes, so that they do not disturb another side's turn."""
        for process in self._processes:
            process.pause()

    def resume(self) -> None:
        """Resume the processes."""
        for process in self._processes:
            process.resume()

    def close(self) -> None:
        """End the processes, even if they are paused."""
        self._undo.close()


class Store(BenchPeer, ABC):
    """A running store with one client."""

    @abstractmethod
    def put(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Store a row under each key; return the seconds taken."""

    @abstractmethod
    def get(self, keys: Keys, rows: NDArray[np.uint8]) -> float:
        """Fetch each key's block into a row; return the seconds taken."""

    @abstractmethod
    def exist(self, keys: Keys) -> tuple[int, float]:
        """Look up each key; return the number found and the seconds taken."""

    @abstractmethod
    def clear(self) -> None:
        """Delete all blocks."""


def turn[T](peer: BenchPeer, measure: Callable[[], T]) -> Callable[[], T]:
    """Return a side that resumes the peer only for its turn; failures raise ``PeerFailedError``."""

    def side() -> T:
        peer.resume()
        try:
            return measure()
        except (OSError, RuntimeError) as error:
            raise PeerFailedError(peer.name, f"{type(error).__name__}: {error}") from error
        finally:
            peer.pause()

    return side

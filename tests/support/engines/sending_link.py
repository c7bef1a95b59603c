"""A mover's link to an agent that is a dictionary."""

import zlib

import numpy as np

from host_driver import KeyStatus, RetrieveResult, StoreResult
from host_driver.integrations.agent_link import LinkFigures
from host_driver.integrations.generations import Generations


class SendingLink:
    """A transfer uses its buffers from the moment it is sent until it is waited for."""

    is_up = True
    pipeline = ""
    deadline_ms = 1000
    patience_ms = 500

    def __init__(self):
        self.stored = {}
        self.generations = Generations(0)
        self.figures = LinkFigures()
        self.in_flight = 0
        self.most_in_flight = 0

    def register(self, memory):
        """Any memory will do."""

    free = register

    def report_nonfinite(self, blocks):
        """This link counts no dropped blocks."""

    def close(self):
        """Nothing is open."""

    def send_retrieve(self, keys, rows, offset):
        for row in rows:
            row[:] = 0xEE
        return self._sent(lambda: self.retrieve(list(map(bytes, keys)), rows, offset or 0))

    def send_store(self, keys, rows, positions, terms):
        blocks = list(map(bytes, rows))

        def result():
            assert blocks == list(map(bytes, rows)), "a buffer has changed during its STORE"
            return self.store(list(map(bytes, keys)), blocks)

        return self._sent(result)

    def retrieve(self, keys, rows, offset):
        result = failed(keys, KeyStatus.NOT_FOUND)
        for i, key in enumerate(keys):
            if block := self.stored.get(key):
                part = np.frombuffer(block, np.uint8)[offset : offset + len(rows[i])]
                rows[i][: len(part)] = part
                result.statuses[i] = KeyStatus.OK
                result.lengths[i] = len(part)
                result.checksums[i] = zlib.crc32(block)
        return result

    def store(self, keys, blocks):
        statuses = [KeyStatus.EXISTS if key in self.stored else KeyStatus.OK for key in keys]
        for key, block in zip(keys, blocks, strict=True):
            self.stored.setdefault(key, block)
        return StoreResult(np.array(statuses, np.uint8))

    def _sent(self, result):
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)

        def wait():
            self.in_flight -= 1
            return result()

        return wait


def failed(keys, status=KeyStatus.ABORTED):
    """Return the result of a transfer that has moved nothing."""
    statuses = np.full(len(keys), status, np.uint8)
    return RetrieveResult(statuses, *np.zeros((2, len(keys)), np.uint32))

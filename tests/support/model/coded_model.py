"""The model test's lossy blocks, which the agents recode while everything else goes on.

- A persistent block is there, and near its original, whichever step it has by now.
- A block whose deletion was confirmed stays deleted.
"""

import hashlib

import numpy as np

from host_driver import KeyStatus
from tests.support.offload import codec_tables
from tests.support.offload.codec_tables import as_bytes, error_of, states
from tests.support.waiting import wait_until

CODED_CALLS = ("store_coded", "store_coded", "delete_coded", "read_coded")
CODED_TENANT = {"cold_step": "strong", "cold_after_s": 1, "cold_cores": 0.05}
_TOKENS, _KEYS, _MOST_ERROR = 2, 12, 0.3
LAYOUT = codec_tables.layout_of(tokens=_TOKENS)


def _key(number):
    return [hashlib.sha256(b"coded %d" % number).digest()]


class CodedSteps:
    """The steps of a ``Story`` with calibrated pipelines. All members run during them."""

    def store_coded(self):
        if (number := self._rng.randrange(_KEYS)) not in self._coded:
            block = as_bytes(states(number, _TOKENS, 10 * number)).reshape(1, -1)
            stored = self._coded_dpu().store(
                _key(number), block, persistent=True, positions=[10 * number]
            )
            assert stored.statuses.tolist() == [KeyStatus.OK]
            self._coded[number] = block

    def delete_coded(self):
        dpu, number = self._coded_dpu(), self._rng.randrange(_KEYS)
        wait_until(lambda: dpu.delete(_key(number))[0] != KeyStatus.ABORTED)
        self._coded.pop(number, None)

    def read_coded(self):
        self._check_coded([self._rng.randrange(_KEYS)])

    def _check_coded(self, numbers=range(_KEYS)):
        dpu, into = self._coded_dpu(), np.empty((1, LAYOUT.block_bytes), np.uint8)
        for number in numbers:
            if number in self._coded:  # another member's block may come too late
                wait_until(lambda number=number: dpu.retrieve(_key(number), into).ok.all())
                assert error_of(into, self._coded[number]) < _MOST_ERROR
            else:
                assert not dpu.retrieve(_key(number), into).ok.any(), "a deleted block is back"

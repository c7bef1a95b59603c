"""The answers that the lookup thread takes from other members."""

import numpy as np
import pytest

from dpu_agent.cluster.directory.lookups._lookup_kernels import take_message
from dpu_agent.cluster.directory.lookups.records import SERVICE, VIEW, Kind
from dpu_agent.cluster.protocol.directory import _chain_kernels as chains
from dpu_agent.data.remote.queries import Column, QueryStage
from dpu_agent.data.remote.wants import WantBoard

ME, HOLDER, NUMBER, KEYS = 5, 6, 7, 4


@pytest.mark.parametrize("wrong_count", [1, KEYS - 1, KEYS + 1])
def test_an_answer_counts_only_once_and_only_with_a_word_for_each_key(wrong_count):
    board, view, service = WantBoard(1), np.zeros(1, VIEW), np.zeros(1, SERVICE)
    service["board"], service["view_address"], service["me"] = board.address, view.ctypes.data, ME
    query, columns = board.queries[:1], board.columns[0, :, :KEYS]
    query["stage"], query["key_count"], query["open_questions"] = QueryStage.RUNNING, KEYS, 1
    columns[Column.QUESTIONS], columns[Column.STATES] = NUMBER, chains.UNKNOWN

    def answer_twice(count):
        message = np.array([Kind.ANSWER, HOLDER, ME, NUMBER, 0, *[HOLDER] * count], np.int64)
        for _ in range(2):
            take_message(service.ctypes.data, message.ctypes.data, len(message))
        return query["open_questions"][0], columns[Column.STATES].tolist()

    assert answer_twice(wrong_count) == (1, [chains.UNKNOWN] * KEYS)
    assert answer_twice(KEYS) == (0, [chains.FOUND] * KEYS)

"""Records of clears merge alike in any order, and outlast their agent."""

from functools import reduce

from hypothesis import given
from hypothesis import strategies as st

from dpu_agent.core.generations import ALL, Generations, Record
from kvlane.limits import MAX_CLEARED_NAMES

NAMES = ALL, "a", "a/b", "c"
TIMES = st.dictionaries(st.sampled_from(NAMES), st.integers(1, 9))
RECORDS = st.builds(Record, st.integers(1, 9), TIMES, TIMES)
WRITTEN_BY_0_4_0 = """{"format": 1, "start": 7, "generations": {"a": 9},
"sha256": "217ffa89e46130ccc21cebaef103e3494f257179990173f699a4b1459b44cae5"}"""


@given(st.lists(RECORDS, min_size=2, max_size=4))
def test_records_merge_alike_in_any_order_and_lose_no_clear(records):
    merged = reduce(Record.merged, records)
    assert merged == reduce(Record.merged, records[::-1] * 2)
    for name, generation in (item for each in records for item in each.by_name.items()):
        assert max(merged.by_name.get(each, 0) for each in (ALL, name)) >= generation
    for text, end_ms in (item for each in records for item in each.removals.items()):
        assert merged.removals[text] >= end_ms


def test_too_many_names_become_a_clear_of_all():
    many = Record(1, {str(number): number + 1 for number in range(MAX_CLEARED_NAMES)})
    assert many.merged(Record(2, {"more": 1})) == Record(1, {ALL: MAX_CLEARED_NAMES})


def test_too_many_removals_lose_the_oldest_and_widen_none():
    many = {str(number): number + 2 for number in range(MAX_CLEARED_NAMES)}
    assert Record(1, {}, many).merged(Record(1, {}, {"oldest": 1})).removals == many


def test_a_node_that_has_heard_of_its_own_clear_gives_it_no_second_generation():
    generations = Generations()
    assert generations.learn(Record(1, {"a": 5})) == {"a"}
    generations.advance(["a"], 5)
    assert generations.record.by_name == {"a": 5}
    generations.advance(["a"], 3)
    assert generations.record.by_name == {"a": 6}


def test_a_record_of_release_0_4_0_gains_a_mirror(tmp_path):
    ssd, state = tmp_path / "ssd", tmp_path / "state"
    for folder in ssd, state:
        folder.mkdir()
    (ssd / "generations.json").write_text(WRITTEN_BY_0_4_0)
    assert Generations([ssd, state]).record == Generations([state]).record == Record(7, {"a": 9})

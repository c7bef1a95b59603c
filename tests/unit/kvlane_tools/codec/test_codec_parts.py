"""The parts of ``kvlane codec`` that need no model: passages, rival methods and arguments."""

import gzip

import numpy as np
import pytest
from click.testing import CliRunner

from dpu_agent.offload.calibration.coding import BlockCoder
from kvlane.errors import ConfigError
from kvlane_tools.codec.passages import passages_of
from kvlane_tools.codec.rivals import RIVALS
from kvlane_tools.command_line.main import main
from tests.support.offload.codec_tables import blocks_of, error_of, layout_of, tables_of


def test_files_take_turns_and_no_passage_comes_twice(tmp_path):
    (tmp_path / "a.txt").write_text("a" * 60 + "b" * 60 + "a" * 60 + "end")
    (tmp_path / "b.gz").write_bytes(gzip.compress(b"c" * 70))
    (tmp_path / ".hidden").write_bytes(b"\0")
    wanted = ["a" * 60, "c" * 60, "b" * 60, "c" * 10, "end"]
    assert list(passages_of([tmp_path], 10)) == wanted


def test_python_has_text_for_the_usual_sizes():
    assert len(list(passages_of([], 1024))) >= 24 + 6 + 32


@pytest.mark.parametrize("content", [b"ab\0cd" * 9, b"caf\xe9 au lait", None])
def test_a_file_that_is_no_text_is_named(tmp_path, content):
    if content:
        (tmp_path / "odd").write_bytes(content)
    with pytest.raises(ConfigError, match="odd"):
        list(passages_of([tmp_path / "odd"], 10))


def trip(name):
    """The error and the bytes of a block without first tokens."""
    block, rival = blocks_of(0, 2)[0][1], RIVALS[name](tables_of(), layout_of())
    coded = np.frombuffer(bytearray(rival.encode(block, 16)), np.uint8)
    rival.decode(coded, 16, out := np.empty_like(block))
    return error_of(out, block), len(coded), block


def test_differences_of_unrelated_tokens_cost_half_a_bit_more_than_the_fast_step():
    error, nbytes, block = trip("differences")
    fast = BlockCoder(tables_of(), "fast", layout_of(), "bfloat16").encode(block, 16, 5)
    assert error < 0.2
    assert 16 * (nbytes - len(fast)) / len(block) == pytest.approx(0.5, abs=0.15)


@pytest.mark.slow
def test_sensing_recovers_more_than_the_means():
    error, nbytes, block = trip("sensing")
    assert 0.3 < error < 1.4
    assert nbytes < 0.2 * len(block)


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("compare m --steps=crc32c", "--steps has 'crc32c'"),
        ("compare m --steps=fast+fast+fast", "--steps has"),
        ("compare m --steps=", "--steps has"),
        ("compare m --steps=fast:0", "write 1 to 9"),
        ("compare m --chart={folder}/old", "ends in .svg"),
        ("compare m --json --markdown", "exclude each other"),
        ("compare {folder}/none", "is no folder"),
        ("compare m --tables={folder}/old", "old is unusable"),
        ("calibrate m --text={folder}/none -o {folder}/new", "no file or folder"),
        ("calibrate m -o {folder}/old", "stored blocks may need it"),
        ("calibrate m -o {folder}/none/new", "cannot be written"),
    ],
)
def test_a_wrong_argument_is_refused_before_a_model_is_loaded(tmp_path, words, complaint):
    (tmp_path / "old").write_text("no tables")
    result = CliRunner().invoke(main, ["codec", *words.format(folder=tmp_path).split()])
    assert (result.exit_code, complaint in result.output) == (2, True), result.output

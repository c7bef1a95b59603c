"""The steps fast and strong in real agents: tables, conversations, clusters and backups."""

import shutil

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace, errors
from tests.support.backup.backups import disks, run, running, target_in
from tests.support.cluster.clusters import cluster_of, keys_of
from tests.support.conversations.chats import stats
from tests.support.offload.codec_tables import (
    BLOCK_BYTES,
    TOKENS,
    as_bytes,
    blocks_of,
    coded,
    connect,
    error_of,
    layout_of,
    read,
    states,
    tables_in,
    tables_of,
)
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.offload.trial_steps import SETTING
from tests.support.waiting import wait_until

KEYS = keys_of(0, 40)
BLOCKS, POSITIONS = blocks_of(0, len(KEYS))


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    folder = tmp_path_factory.mktemp("coded")
    tables = tables_in(folder / "tables", tables_of(), tables_of(0, reach=0))
    with running(tables, SETTING, *KeyPlace(folder).agent_options, memory="32MiB") as agent:
        yield agent


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pipeline", "least_saved", "most_error"),
    [("fast", 0.7, 0.2), (f"strong,zstd,{AES},crc32c", 0.81, 0.2), ("strong:9", 0.68, 0.05)],
)
def test_blocks_shrink_and_return_near_their_originals(agent, pipeline, least_saved, most_error):
    with connect(agent, pipeline, staging_bytes=1 << 20, verify_checksums=True) as dpu:
        keys = host_driver.block_chain(dpu.root_key, range(len(KEYS) * TOKENS), TOKENS)
        before = dpu.stats().store.bytes
        assert dpu.store(keys, BLOCKS, positions=POSITIONS).ok.all()
        assert 1 - (dpu.stats().store.bytes - before) / BLOCKS.nbytes > least_saved
        assert dpu.pipeline == pipeline
        assert 0 < error_of(decoded := read(dpu, keys), BLOCKS) < most_error
    with host_driver.connect_sync(agent.control, namespace=coded("")["namespace"]) as plain:
        assert plain.root_key != dpu.root_key
        assert np.array_equal(read(plain, keys), decoded)


def test_a_block_without_a_position_or_with_an_infinity_stays_exact(agent):
    (rows := states(1, TOKENS))[3, 3, 1, 1, 1] = np.inf
    keys, blocks = keys_of(1, 2), np.stack([BLOCKS[0], as_bytes(rows).ravel()])
    with connect(agent, "strong") as dpu:
        assert dpu.store(keys[:1], blocks[:1]).ok.all()
        assert dpu.store(keys[1:], blocks[1:], positions=[0]).ok.all()
        assert np.array_equal(read(dpu, keys), blocks)
        for positions in ([0], [0, -1], [0, 1.5], [0, 1 << 32], "01"):
            with pytest.raises(errors.ConfigError, match="positions"):
                dpu.store(keys, blocks, positions=positions)


@pytest.mark.parametrize(
    ("step", "layout", "words"),
    [
        ("fast", layout_of(model="other"), "no tables for the model 'other'.*codec calibrate"),
        ("fast", layout_of(rotation="{}"), "for the rotation"),
        ("fast", layout_of(heads=2, first_head=3), "of 4 heads"),
        ("strong", layout_of(heads=2), "needs all 4 heads"),
    ],
)
def test_a_model_or_layout_that_does_not_fit_is_refused(agent, step, layout, words):
    with pytest.raises(errors.ConfigError, match=words):
        connect(agent, step, layout=layout)


def test_a_session_without_a_layout_or_with_other_blocks_is_refused(agent):
    config, namespace = coded("fast")["config"], Namespace(kv_dtype="bfloat16", block_bytes=4096)
    with pytest.raises(errors.ConfigError, match="describe the same blocks"):
        host_driver.connect_sync(agent.control, namespace=namespace, config=config)
    with pytest.raises(errors.ConfigError, match="cache_layout"):
        host_driver.connect_sync(
            agent.control, namespace=namespace, config=DriverConfig(pipeline="fast")
        )


@pytest.mark.parametrize(
    "layout", [layout_of(tokens=32), layout_of("layer kv head token element"), layout_of(heads=2)]
)
def test_a_conversation_whose_rows_are_not_the_layouts_is_refused(agent, layout):
    with (
        connect(agent, "fast", layout=layout) as dpu,
        pytest.raises(errors.ConfigError, match="row"),
    ):
        dpu.conversation("odd").append([1], as_bytes(states(2, 1)))


def test_rows_of_a_conversation_are_rounded_twice_at_most(agent):
    rows, tokens, errors_seen = as_bytes(states(2, TOKENS)), list(range(TOKENS)), []
    with connect(agent, "strong") as dpu:
        chat = dpu.conversation("rounded", increment_tokens=1)
        for token in tokens[:-1]:
            chat.append([token], rows[token : token + 1])
        chat.commit()
        assert np.array_equal(chat.read().rows, rows[:-1])
        for last in range(100, 105):
            chat.append([last], rows[-1:])
            chat.commit()
            errors_seen.append(error_of(chat.read().rows[:-1], rows[:-1]))
            chat.rewind(TOKENS - 1)
    assert 0 < errors_seen[0] < 0.2
    assert len(set(errors_seen[1:])) == 1


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["removed", "other", "damaged"])
def test_blocks_without_their_tables_miss_with_a_condition_until_these_return(tmp_path, fault):
    options = tables_in(tmp_path / "tables", tables_of()), *disks(tmp_path / "files")
    with running(*options) as agent, connect(agent, "strong") as dpu:
        assert dpu.store(KEYS, BLOCKS, positions=POSITIONS, persistent=True).ok.all()
        decoded = read(dpu, KEYS)
    (path,) = (tmp_path / "tables").iterdir()
    raw = tables_of(2).raw if fault == "other" else tables_of().raw.copy()
    raw[-1] ^= fault == "damaged"
    path.unlink() if fault == "removed" else raw.tofile(path)
    with running(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        came = dpu.retrieve(KEYS, np.empty_like(BLOCKS))
        assert set(came.statuses.tolist()) == {KeyStatus.NOT_FOUND}
        wait_until(
            lambda: tables_of().id.hex() in stats(agent).conditions.get("tables_missing", "")
        )
        tables_in(tmp_path / "tables", tables_of())
        assert np.array_equal(read(dpu, KEYS), decoded)
        wait_until(lambda: "tables_missing" not in stats(agent).conditions)


@pytest.mark.slow
def test_new_tables_code_new_blocks_and_the_former_ones_still_decode_theirs(tmp_path):
    with running(tables_in(tmp_path, tables_of())) as agent:
        with connect(agent, "fast") as dpu:
            dpu.store(KEYS[:1], BLOCKS[1:2], positions=[TOKENS])
        tables_in(tmp_path, tables_of(2))
        with connect(agent, "fast") as dpu:
            dpu.store(KEYS[1:2], BLOCKS[1:2], positions=[TOKENS])
            former, new = read(dpu, KEYS[:2])
    assert 0 < error_of(former, new) < 0.3


@pytest.mark.slow
def test_backups_carry_the_tables_for_good_and_send_damaged_ones_again(tmp_path):
    target, kept = target_in(tmp_path / "target"), tmp_path / "target/tables" / tables_of().id.hex()
    with running(tables_in(tmp_path / "a", tables_of()), target) as agent:
        with connect(agent, "strong") as dpu:
            dpu.store(KEYS, BLOCKS, positions=POSITIONS)
            decoded = read(dpu, KEYS)
        run(agent, "backup create")
        kept.write_bytes(kept.read_bytes()[:-1] + b"?")
        assert "missing or damaged" in run(agent, "backup verify", 2)
        run(agent, "backup create")
        run(agent, "backup verify")
    with running(target) as agent:
        assert "set offload.tables_directory" in run(agent, "backup restore", 2)
    with running(tables_in(tmp_path / "b"), target) as agent:
        run(agent, "backup restore")
        with connect(agent, "strong") as dpu:
            assert np.array_equal(read(dpu, KEYS), decoded)
    shutil.rmtree(tmp_path / "b")
    with running(tables_in(tmp_path / "b"), target) as agent:
        run(agent, "backup create")
        run(agent, "backup prune --keep 1")
        run(agent, "backup restore")
    assert [each.stem for each in (tmp_path / "b").iterdir()] == [kept.name]


@pytest.mark.slow
def test_a_backup_takes_removed_tables_from_memory_and_names_damaged_ones(tmp_path):
    tables, target = tables_in(tmp_path / "a", tables_of()), target_in(tmp_path / "target")
    with running(tables, target) as agent:
        connect(agent, "fast").close()
        (path,) = (tmp_path / "a").iterdir()
        path.write_bytes(tables_of(2).raw.tobytes()[:-1] + b"?")
        assert tables_of(2).id.hex() in str(run(agent, "backup create", 1))
    assert [each.name for each in (tmp_path / "target/tables").iterdir()] == [tables_of().id.hex()]


@pytest.mark.slow
def test_a_member_decodes_the_blocks_of_another(tmp_path):
    sizes = f"--block-bytes={2 * BLOCK_BYTES}", tables_in(tmp_path, tables_of())
    with cluster_of(2, *sizes) as cluster:
        with connect(cluster.agents[0], "strong") as dpu:
            dpu.store(KEYS, BLOCKS, positions=POSITIONS)
            decoded = read(dpu, KEYS)
        cluster.settle()
        with connect(cluster.agents[1], "strong") as dpu:
            assert np.array_equal(read(dpu, KEYS), decoded)


@pytest.mark.slow
@pytest.mark.parametrize(("step", "times"), [("fast", 3), ("strong", 5)])
def test_the_same_capacity_holds_several_times_the_tokens(tmp_path, step, times):
    """Blocks of eight times the tokens, so that pages of 4 KiB matter as little as for a model."""
    blocks, layout = blocks_of(3, 64)[0].reshape(8, -1), layout_of(tokens=8 * TOKENS)
    sizes = tables_in(tmp_path, tables_of()), f"--block-bytes={blocks[0].size + 4096}"
    with (
        running(*sizes, memory=str(32 * blocks[0].size)) as agent,
        connect(agent, step, layout=layout) as dpu,
    ):
        for number, key in enumerate(keys_of(3, 200)):
            dpu.store([key.tobytes()], [blocks[number % 8]], positions=[number % 8 * 128])
        assert dpu.stats().store.blocks >= times * 32


@pytest.mark.slow
@pytest.mark.parametrize("pipeline", ["fast", "flip@1", f"flip@1,{AES}"])
def test_a_job_leaves_a_pipeline_alone_that_cipher_threads_cannot_run(agent, pipeline):
    with connect(agent, pipeline) as dpu:
        keys = host_driver.block_chain(dpu.root_key, range(7, 7 + len(KEYS) * TOKENS), TOKENS)
        for _ in range(20):  # the first jobs start the cipher threads
            assert not dpu.compress([bytes(999)]).on_host.any()
        assert dpu.store(keys, BLOCKS, positions=POSITIONS).ok.all()
        assert dpu.retrieve(keys, np.zeros_like(BLOCKS)).ok.all()

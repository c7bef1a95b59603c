"""After ``kvlane keys destroy`` no file has a tenant's plain bytes, or the command says so."""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count

import numpy as np
import pytest

from host_driver import AdminClient
from kvlane.control.tls import make_certificates
from tests.support.agent.secured_agent import POLICY
from tests.support.backup.backups import (
    BLOCK_BYTES,
    disks,
    found,
    keys_of,
    run,
    running,
    store,
    target_in,
)
from tests.support.cluster import clusters
from tests.support.conversations.chats import heard, host, rows_for, say, stats
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.repeating import repeating
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MARKER, OWN, OTHER = b"top secret, mine", "team-a/chat", "team-b"
KEPT = list(range(40))
LAYOUTS = {"one": (1, 0), "two": (2, 0), "parity": (3, 1), "double parity": (5, 2)}


@pytest.fixture
def keys(tmp_path):
    return KeyPlace(tmp_path)


def destroy(keys, agent, *more, exit_code=0):
    words = "destroy", "team-a", "--yes", f"--target={agent.control}", *more
    return keys.run(*words, exit_code=exit_code)


def rewritten(output):
    return int(re.search(r"rewritten.segments\D+(\d+)", output)[1])


def written_bytes(agent):
    return stats(agent).device_counters["nvme_device_written_bytes"]


def marked_files(folder):
    return [each for each in folder.rglob("*") if each.is_file() and MARKER in each.read_bytes()]


def store_marked(agent, numbers, *, persistent=True, **config):
    blocks = np.random.default_rng(0).integers(256, size=(len(numbers), BLOCK_BYTES), dtype="u1")
    for offset in range(100, BLOCK_BYTES, 4096):
        blocks[:, offset : offset + len(MARKER)] = np.frombuffer(MARKER, np.uint8)
    with host(agent, OWN, **config) as dpu:
        assert dpu.store(keys_of(numbers, OWN), blocks, persistent=persistent).ok.all()


def say_marked(chat, number):
    tokens = np.frombuffer(MARKER * (3 + number % 9), np.uint32).copy()
    tokens[0] = number
    chat.append(tokens, rows_for(tokens))
    chat.commit()


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_stored_deleted_and_replaced_blocks_leave_the_files(tmp_path, keys, layout):
    options = disks(files := tmp_path / "files", *layout)
    with running(*options) as agent:
        for number in KEPT:
            store(agent, [number], OTHER)
            store_marked(agent, range(3 * number, 3 * number + 6))
        with host(agent, OWN) as dpu:
            dpu.delete(keys_of(range(30), OWN))
    with running(*options) as agent:
        assert marked_files(files)
        assert rewritten(destroy(keys, agent))
        assert not marked_files(files)
        assert found(agent, KEPT, OTHER) == KEPT
        assert not rewritten(destroy(keys, agent))
    with running(*options) as agent:
        assert found(agent, KEPT, OTHER) == KEPT
        run(agent, "storage scrub")


@pytest.mark.parametrize("layout", ["one", "parity"])
def test_evicted_blocks_leave_a_full_tier_while_another_tenant_writes(tmp_path, keys, layout):
    options, batches = disks(files := tmp_path / "files", *LAYOUTS[layout], "32MiB"), count(1)

    def write():
        first = 100 * next(batches)
        store(agent, range(first, first + 16), OTHER, persistent=False)
        store(agent, KEPT[first // 100 % len(KEPT) :][:1], OTHER)

    with running(*options, memory="1MiB") as agent:
        store(agent, KEPT, OTHER)
        for first in range(0, 3000, 20):
            store_marked(agent, range(first, first + 20), persistent=False)
            write()
        assert marked_files(files)
        with repeating(write):
            destroy(keys, agent)
        assert not marked_files(files)
    with running(*options, memory="1MiB") as agent:
        assert found(agent, KEPT, OTHER) == KEPT
        run(agent, "storage scrub")


@pytest.mark.parametrize("layout", ["one", "parity"])
def test_tokens_leave_the_catalogue_and_its_mirrors(tmp_path, keys, layout):
    options = disks(files := tmp_path / "files", *LAYOUTS[layout])
    with running(*options) as agent, host(agent, OWN) as own, host(agent, OTHER) as other:
        said = []
        for number in range(150):
            say_marked(own.conversation(str(number)), number)
            said.append(say(other.conversation(str(number)), number, 20))
        assert any("conversations" in each.name for each in marked_files(files))
        destroy(keys, agent)
        assert not marked_files(files)
        assert [heard(other.conversation(str(each))) for each in range(150)] == said


def test_a_tenant_with_only_encrypted_blocks_causes_no_rewriting(tmp_path, keys):
    options = disks(tmp_path / "files")
    with running(*options) as agent:
        store(agent, KEPT, OTHER)
    with running(*options, *keys.agent_options, f"--set=offload.pipeline={AES}") as agent:
        store_marked(agent, KEPT)
        assert not rewritten(destroy(keys, agent))


def test_blocks_of_a_removed_share_go(tmp_path, keys):
    options = disks(files := tmp_path / "files")
    with running(*options, f"--set=tenants.{OWN}={{share: 0.3}}") as agent:
        store_marked(agent, KEPT)
    with running(*options) as agent:
        destroy(keys, agent)
        assert not marked_files(files)


def test_files_that_are_set_aside_are_named(tmp_path, keys):
    with running(*disks(files := tmp_path / "files")) as agent:
        store_marked(agent, KEPT)
        segment = marked_files(files)[0]
        aside = shutil.copy(segment, segment.with_suffix(".damaged"))
        assert aside.name in destroy(keys, agent, exit_code=1)
        aside.unlink()
        destroy(keys, agent)
        assert not marked_files(files)


def test_blocks_of_removed_backups_leave_the_packs_that_others_share(tmp_path, keys):
    target = tmp_path / "target"
    with running(*disks(tmp_path / "files"), target_in(target)) as agent:
        store(agent, KEPT, OTHER)
        store_marked(agent, [0])
        first = run(agent, "backup create")["backup"]
        assert first in destroy(keys, agent, exit_code=1)
        second = run(agent, "backup create")["backup"]
        AdminClient(agent.control).prune_backups(remove=first)
        assert marked_files(target)
        with running(*disks(tmp_path / "reader"), target_in(target, "restore_from")) as reader:
            store_marked(reader, [0])
            assert "only reads" in destroy(keys, reader, exit_code=1)
        destroy(keys, agent)
        assert not marked_files(target)
        run(agent, f"backup verify {second}")
        run(agent, "backup create")
        run(agent, "backup verify")
    with running(*disks(tmp_path / "new"), target_in(target)) as agent:
        run(agent, f"backup restore {second}")
        assert found(agent, KEPT, OTHER) == KEPT


def test_an_operator_wipes_all_nodes_of_a_cluster_with_tls(tmp_path, keys):
    make_certificates(tmp_path, ["127.0.0.1"], ["root", "ann"])
    (policy := tmp_path / "policy.yaml").write_text(POLICY.replace("ann*", "team-*"))
    security = f"tls_directory={tmp_path}/agent", f"policy_file={policy}"
    options = clusters.shared(copies=2), *(f"--set=security.{each}" for each in security)
    ann = partial(host, tls_directory=tmp_path / "ann")
    with clusters.cluster_of(0, *options) as cluster, ExitStack() as stack:
        agents = [cluster.add(*clusters.files_in(tmp_path / name)) for name in "ab"]
        other = stack.enter_context(ann(agents[1], OTHER))
        said = say(other.conversation("kept"), 0, 40)
        for number, agent in enumerate(agents):
            dpu = stack.enter_context(ann(agent, OWN))
            dpu.store(keys_of([number], OWN), [MARKER * 64], persistent=True)
            say_marked(dpu.conversation(str(number)), number)
        assert all(marked_files(tmp_path / name) for name in "ab")
        destroy(keys, agents[0], f"--tls-directory={tmp_path}/ann", exit_code=2)
        destroy(keys, agents[0], f"--tls-directory={tmp_path / 'root'}")
        assert not any(marked_files(tmp_path / name) for name in "ab")
        assert heard(other.conversation("kept")) == said


@pytest.mark.parametrize("layout", ["one", "parity"])
def test_a_kill_during_the_rewriting_loses_nothing_of_others(tmp_path, keys, layout):
    options, others = disks(files := tmp_path / "files", *LAYOUTS[layout]), list(range(600))
    with running(*options) as agent, ThreadPoolExecutor(1) as thread:
        for first in others[::30]:
            store(agent, others[first : first + 30], OTHER)
            store_marked(agent, [first])
        before = written_bytes(agent)
        destroying = thread.submit(destroy, keys, agent)
        wait_until(lambda: destroying.done() or written_bytes(agent) > before + (1 << 20))
        agent.process.kill()
    with running(*options) as agent:
        destroy(keys, agent)
        assert not marked_files(files)
        assert found(agent, others, OTHER) == others


def test_a_tier_that_is_full_of_persistent_blocks_is_wiped(tmp_path, keys):
    options, kept = disks(files := tmp_path / "files", capacity="32MiB"), []
    with running(*options) as agent:
        for first in count(0, 50):
            numbers = np.arange(first, first + 50)
            kept += numbers[store(agent, numbers.tolist(), OTHER) == 0].tolist()
            if len(kept) < first + 50:
                break
            with host(agent, OWN) as dpu:
                dpu.store(keys_of([-first - 1], OWN), [MARKER], persistent=True)
        assert marked_files(files)
        destroy(keys, agent)
        assert not marked_files(files)
    with running(*options) as agent:
        assert found(agent, kept, OTHER) == kept

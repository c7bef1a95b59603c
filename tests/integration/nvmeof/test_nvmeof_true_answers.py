"""A Flush, a List and a conditional Store succeed only if their answer is true."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from kvlane_tools.nvme_host import Kv, NvmeHost, Status, kv_command
from kvlane_tools.nvme_host.host import execute
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import await_repair, cluster_of, files_in, shared
from tests.support.nvmeof.nvme import status_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow
TCP = "--nvmeof=tcp://127.0.0.1:0"
PERSISTENT = "--set=nvmeof.namespaces={nvme: {hosts: any, persistent: true}}"
ALL_NAMESPACES = 0xFFFF_FFFF


def test_a_flush_succeeds_only_where_values_survive_a_crash(tmp_path):
    namespaces = "{kept: {id: 1, hosts: any, persistent: true}, cache: {id: 2, hosts: any}}"
    with AgentProcess(TCP, f"--set=nvmeof.namespaces={namespaces}", *files_in(tmp_path)) as agent:
        with NvmeHost(agent.nvmeof[0]) as host:
            flushes = (kv_command(Kv.FLUSH, b"", nsid=nsid) for nsid in (1, 2, ALL_NAMESPACES))
            statuses = [status_of(execute, host.io, each) for each in flushes]
        assert statuses == [0, Status.INVALID_OPCODE, Status.INVALID_OPCODE]
        assert agent.end()[2].count("namespace cache is a cache; set its `persistent`") == 1


def test_a_list_has_the_keys_that_are_being_overwritten():
    """More namespaces are listed in turn than listings are kept, so each List walks the tier."""
    names = ", ".join(f"n{nsid}: {{id: {nsid}, hosts: any}}" for nsid in range(1, 7))
    keys, is_done = [b"%d" % number for number in range(4)], threading.Event()
    with (
        AgentProcess(TCP, "--capacity=256MiB", f"--set=nvmeof.namespaces={{{names}}}") as agent,
        ExitStack() as stack,
    ):
        address = agent.nvmeof[0]
        writer = stack.enter_context(NvmeHost(address))
        listers = [stack.enter_context(NvmeHost(address, nsid=nsid)) for nsid in range(1, 7)]
        for number in range(5000):  # the places of the four keys then lie in different pieces
            writer.store(b"z%d" % number, b"v")
            if number in (0, 4999):
                for key in keys:
                    writer.store(key, b"v")
        writer.delete(b"z0")

        def overwrite():
            for key in itertools.takewhile(lambda _: not is_done.is_set(), itertools.cycle(keys)):
                writer.store(key, b"v")

        overwriting = stack.enter_context(ThreadPoolExecutor(1)).submit(overwrite)
        stack.callback(is_done.set)
        for _ in range(50):
            pages = [each.list_keys(nbytes=4 + 4 * len(keys)) for each in listers]
            assert pages[0] == keys
        is_done.set()
        overwriting.result()


@pytest.mark.parametrize("copies", [1, 2])
def test_the_nodes_of_a_cluster_answer_as_one(tmp_path, copies):
    options = TCP, PERSISTENT, shared(copies=copies), "--set=cluster.network=local"
    with cluster_of(0, *options) as cluster, ExitStack() as stack:
        members = cluster.add_together([list(files_in(tmp_path / name)) for name in "abc"])
        await_repair(cluster)
        hosts = [stack.enter_context(NvmeHost(each.nvmeof[0])) for each in members]
        keys = [b"%02d" % number for number in range(20)]
        for host in hosts:
            wait_until(lambda host=host: not status_of(host.store, keys[0], b"first"))
        together, pool = threading.Barrier(3), stack.enter_context(ThreadPoolExecutor(3))

        def create(number, key):
            together.wait()
            return status_of(lambda: hosts[number].store(key, b"%d" % number, if_absent=True))

        for key in keys[1:]:
            statuses = list(pool.map(create, range(3), [key] * 3))
            assert sorted(statuses) == [0, Status.KEY_EXISTS, Status.KEY_EXISTS]
            assert hosts[0].retrieve(key)[0] == b"%d" % statuses.index(0)
        for number, host in enumerate(hosts):
            host.store(key := b"only at %d" % number, b"v")
            keys.append(key)
        assert hosts[1].delete(keys.pop(5))
        for host in hosts:
            assert host.list_keys() == keys
            assert host.list_keys(keys[3], 4 + 4 * 5) == keys[3:8]
        members[2].kill()
        if copies == 1:
            assert status_of(hosts[0].list_keys) == Status.INTERNAL_ERROR
        else:
            assert hosts[0].list_keys() == keys


@pytest.mark.parametrize(("nodes", "copies"), [(0, 1), (2, 1), (2, 2)], ids=["alone", "1", "2"])
def test_full_ssds_answer_a_store_with_capacity_exceeded(tmp_path, nodes, copies):
    with ExitStack() as stack:
        if nodes:
            options = TCP, PERSISTENT, shared(copies=copies), "--set=cluster.network=local"
            sizes = "--block-bytes=256KiB", "--capacity=16MiB"
            cluster = stack.enter_context(cluster_of(0, *options, *sizes))
            small = [*files_in(tmp_path / "b"), "--nvme-capacity=32MiB"]
            agent, _ = cluster.add_together([list(files_in(tmp_path / "a")), small])
            await_repair(cluster)
        else:
            agent = stack.enter_context(AgentProcess(TCP, PERSISTENT, *files_in(tmp_path)))
        host, value = stack.enter_context(NvmeHost(agent.nvmeof[0])), bytes(range(256)) * 1024
        wait_until(lambda: not status_of(host.store, b"first", value))
        statuses = (status_of(host.store, b"%d" % number, value) for number in range(500))
        refusals = list(itertools.islice(filter(None, statuses), 5))
        assert refusals == [Status.CAPACITY_EXCEEDED] * 5
        assert host.retrieve(b"first")[0] == value

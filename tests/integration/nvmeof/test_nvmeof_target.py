"""A real agent as an NVMe over Fabrics target, and where that meets its other features."""

import itertools
import json
import shutil
import struct
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from random import Random

import pytest
from click.testing import CliRunner

import host_driver
from dpu_agent.backup.manifests import parse_backup
from dpu_agent.backup.repository import PACKS
from dpu_agent.backup.warden import UNRESTORED
from dpu_agent.config import AgentConfig
from dpu_agent.config.nvmeof import DEFAULT_NQN, DISCOVERY_NQN
from dpu_agent.nvmeof.wire import ONLY_IF_ABSENT, Admin
from emulator.link.faults import FaultLink
from emulator.nic import assembly
from emulator.wire.opcode import Opcode
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError, PermissionDeniedError, TransferError
from kvlane.limits import PACK_BYTES
from kvlane_tools.command_line.main import main
from kvlane_tools.nvme_host import Kv, NvmeCommand, NvmeHost, Status, kv_command
from kvlane_tools.nvme_host.host import HOST_NQN, execute
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks, run, target_in
from tests.support.cluster.clusters import (
    await_repair,
    cluster_of,
    command,
    destroy,
    files_in,
    shared,
)
from tests.support.conversations.chats import host as driver_of
from tests.support.conversations.chats import stats
from tests.support.nvmeof.nvme import chap_key, status_of
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

TCP, RDMA = "--nvmeof=tcp://127.0.0.1:0", "--nvmeof=rdma://127.0.0.1:0"
OTHER = "nqn.2026-12.local.kvlane:other"
PERSISTENT = "--set=nvmeof.namespaces={nvme: {hosts: any, persistent: true}}"


@contextmanager
def target(*options):
    with AgentProcess("--workers=2", TCP, *options) as agent:
        yield agent
        if agent.process.poll() is None:
            status, _, log = agent.end()
            assert (status, "Traceback" in log) == (0, False), log


@pytest.fixture(scope="module")
def shared_agent():
    with target(RDMA, "--capacity=256MiB") as agent:
        yield agent


@pytest.fixture(params=["tcp", "tcp with digests", "rdma"])
def host(request, shared_agent):
    address = shared_agent.nvmeof[request.param == "rdma"]
    with NvmeHost(address, digests="digests" in request.param, depth=4) as host:
        yield host
        for key in host.list_keys(nbytes=1 << 16):
            host.delete(key)


@pytest.mark.slow
def test_values_of_any_length_are_stored_and_overwritten(host):
    for nbytes in 1, 0, 0, 8192, 8193, 0, (16 << 20) - 1, 5:
        host.store(b"key", value := Random(nbytes).randbytes(nbytes))
        assert host.retrieve(b"key") == (value, nbytes)
        for room in 0, 3, 9000:
            assert host.retrieve(b"key", room) == (value[:room], nbytes)
        assert (host.exist(b"key"), host.list_keys()) == (True, [b"key"])
    assert [host.delete(b"key"), host.delete(b"key"), host.exist(b"key")] == [True, False, False]
    assert status_of(host.retrieve, b"key") == Status.KEY_DOES_NOT_EXIST


def test_a_restore_leaves_present_values_and_brings_deleted_ones_back(tmp_path):
    backups = f"--set=backup.target={tmp_path}"
    with target(backups) as agent, NvmeHost(agent.nvmeof[0]) as host:
        wanted = {b"gone": b"old", b"1": b"new", b"2": b"newer", b"empty": b""}
        for key in wanted:
            host.store(key, b"old")
        run(agent, "backup create")
        host.delete(b"gone")
        for key, value in (b"1", b"new"), (b"2", b"new"), (b"2", b"newer"), (b"empty", b""):
            host.store(key, value)
        run(agent, "backup restore")
        assert {key: host.retrieve(key)[0] for key in wanted} == wanted


@pytest.mark.slow
def test_a_restore_without_the_namespace_leaves_its_values(tmp_path):
    options = *disks(tmp_path / "files"), target_in(tmp_path / "to")
    served = "--set=nvmeof.namespaces={team/kv: {hosts: any, persistent: true}}"
    with target(served, *options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        host.store(b"key", b"old")
        run(agent, "backup create")
        host.store(b"key", b"new")
    with AgentProcess(*options) as agent:
        figures = run(agent, "backup restore --tenant=team")
        assert (figures["blocks"], figures["present_blocks"]) == (0, 1)
    with target(served, *options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        assert host.retrieve(b"key")[0] == b"new"


TEAM = (
    "--set=nvmeof.namespaces={team/kv: {hosts: any, persistent: true}}",
    "--set=tenants.team/kv={share: 0.5}",
)


def remove_marks(tmp_path):
    """Leave files and backups without their namespaces, as an earlier release has."""
    for path in list(tmp_path.rglob("nvme-namespaces.json")):
        path.unlink()
    for path in (tmp_path / "to").rglob("backups/*"):
        backup = parse_backup(memoryview(path.read_bytes()))
        backup.contents.ClearField("value_marks")
        path.write_bytes(backup.emit())


@pytest.mark.slow
@pytest.mark.parametrize("record", ["sound", "damaged", "none"])
def test_a_restore_turns_no_value_of_an_unlisted_namespace_back(record, tmp_path):
    is_recorded = record == "sound"
    options = *disks(tmp_path / "files"), target_in(tmp_path / "to")
    changed = {b"overwritten": b"new", b"emptied": b""}
    wanted = changed | {b"deleted": b"old", b"kept": b"old"}
    with target(*TEAM, *options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        for key in wanted:
            host.store(key, b"old")
    remove_marks(tmp_path)
    with AgentProcess(*options) as agent:
        run(agent, "backup create")
    with target(*TEAM, *options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        for key, value in changed.items():
            host.store(key, value)
        host.delete(b"deleted")
    if record == "none":
        remove_marks(tmp_path)
    elif record == "damaged":
        for path in tmp_path.rglob("nvme-namespaces.json"):
            path.write_text("{")
    with AgentProcess(*options) as agent:
        figures = run(agent, "backup restore", 0 if is_recorded else 1)
    assert (figures["blocks"], figures.get("outdated_values")) == (1, None if is_recorded else 2)
    with target(*TEAM, *options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        assert run(agent, "backup restore")["present_blocks"] == len(wanted)
        assert {key: host.retrieve(key)[0] for key in wanted} == wanted


@pytest.mark.slow
def test_an_agent_knows_the_namespaces_of_the_backups_that_it_has_restored(tmp_path):
    backups, files = target_in(tmp_path / "to"), disks(tmp_path / "new")
    with target(*TEAM, backups, *disks(tmp_path / "a")) as agent, NvmeHost(agent.nvmeof[0]) as host:
        host.store(b"key", b"old")
        older = run(agent, "backup create")["backup"]
        remove_marks(tmp_path)
        host.store(b"key", b"new")
        run(agent, "backup create")
    with AgentProcess(backups, *files) as agent:
        assert run(agent, "backup restore")["blocks"] == 1
    with AgentProcess(backups, *files) as agent:
        assert run(agent, f"backup restore {older}")["blocks"] == 0


@pytest.mark.slow
def test_blocks_that_only_look_like_values_are_restored_on_request(tmp_path):
    keys = [Random(0).randbytes(24) + Random(n).randbytes(8) for n in (1, 2)]
    options = *disks(tmp_path / "files"), target_in(tmp_path / "to")
    with AgentProcess(*options) as agent, driver_of(agent, "plain") as dpu:
        assert dpu.store(keys, keys, persistent=True).ok.all()
        run(agent, "backup create")
        dpu.delete(keys[:1])
        assert run(agent, "backup restore")["blocks"] == 1
        dpu.delete(keys[:1])
    remove_marks(tmp_path)
    (next(tmp_path.rglob("segment-*")).parent / UNRESTORED).touch()  # a restore was cut short
    with AgentProcess(*options, f"--set=backup.restore_from={tmp_path / 'to'}") as agent:
        wait_until(lambda: "restore_incomplete" in stats(agent).conditions)
        assert "--overwritten-values" in run(agent, "backup restore", 1)["notes"][-1]
        assert run(agent, "backup restore --overwritten-values")["blocks"] == 1


@pytest.mark.slow
def test_a_lost_value_is_turned_back_only_on_request(tmp_path):
    with cluster_of(0, TCP, PERSISTENT) as cluster:
        backed_up = [*files_in(tmp_path / "a"), target_in(tmp_path / "to")]
        first, lost = cluster.add_together([backed_up, files_in(tmp_path / "b")])
        cluster.settle()
        with NvmeHost(first.nvmeof[0]) as host:
            host.store(b"key", b"old")
        run(first, "backup create")
        with NvmeHost(lost.nvmeof[0]) as host:
            host.store(b"key", b"new")
        destroy(lost, tmp_path / "b")
        cluster.settle()
        assert "forget" in run(first, "backup restore --overwritten-values", 1)["notes"][-1]
        command(first, "forget", lost.address)
        assert run(first, "backup restore --tenant=nvme", 1)["outdated_values"] == 1
        assert run(first, "backup restore --overwritten-values")["blocks"] == 1
        with NvmeHost(first.nvmeof[0]) as host:
            assert host.retrieve(b"key")[0] == b"old"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "compressed", "encrypted", "member"])
def test_a_backup_has_the_keys_that_a_host_keeps_overwriting(kind, tmp_path):
    """The second pass lists more than a pack of new values, and the rate delays its last reads.

    The small values are always among the newest, so they change between listing and reading.
    """

    def value_of(key, turn):
        mark = key + turn.to_bytes(7, "big")
        return mark + noise + bytes(len(noise) // 2) if key in large else mark * 512

    def store(*keys):
        for key in keys:
            turns[key] += 1
            host.store(key, value_of(key, turns[key]))

    key_file = tmp_path / "cluster.key"
    assert CliRunner().invoke(main, ["cluster", "keygen", str(key_file)]).exit_code == 0
    options = {
        "compressed": ["--set=nvme.compression=zstd"],
        "encrypted": [
            *KeyPlace(tmp_path).agent_options,
            f"--set=tenants.nvme={{pipeline: '{AES}'}}",
        ],
        "member": ["--set=cluster.listen=127.0.0.1:0", f"--set=cluster.key_file={key_file}"],
    }.get(kind, [])
    options += *disks(tmp_path / "files", capacity="1GiB"), target_in(tmp_path / "to")
    options.append(f"--set=backup.bytes_per_s={PACK_BYTES}")
    large, small = [b"A", b"B", b"C", b"D", b"E"], [b"a", b"b"]
    noise, turns = Random(0).randbytes(PACK_BYTES // 4), dict.fromkeys(large + small, 0)
    with target(PERSISTENT, *options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        store(*large, *small)
        with ThreadPoolExecutor(1) as pool:
            backup = pool.submit(run, agent, "backup create")
            wait_until(lambda: any((tmp_path / "to").glob(f"{PACKS}/*")) or backup.done())
            store(*large)  # the first pass has listed their former values
            while not backup.done():
                store(*small)
        assert backup.result()["unreadable_blocks"] == 0
        for key in turns:
            assert host.delete(key)
        run(agent, "backup restore")
        assert host.list_keys() == large + small
        for key, last_turn in turns.items():
            value, _ = host.retrieve(key)
            turn = int.from_bytes(value[1:8], "big")
            assert 1 <= turn <= last_turn
            assert value == value_of(key, turn)


def test_a_store_may_demand_presence_or_absence(host):
    assert status_of(host.store, b"k", b"1", if_present=True) == Status.KEY_DOES_NOT_EXIST
    host.store(b"k", b"2", if_absent=True)
    assert status_of(host.store, b"k", b"3", if_absent=True) == Status.KEY_EXISTS
    assert host.retrieve(b"k") == (b"2", 1)
    host.store(b"k", b"4", if_present=True)
    assert host.retrieve(b"k") == (b"4", 1)


def test_keys_have_1_to_16_bytes_and_are_listed_in_pages(host):
    keys = sorted(fill * length for length in range(1, 17) for fill in (b"\0", b"\xff"))
    for key in keys:
        host.store(key, key)
    assert [host.retrieve(key)[0] for key in keys] == keys == host.list_keys()
    assert host.list_keys(keys[1], 4 + 4 + 8 + 7) == keys[1:3]
    assert host.list_keys(b"\1", 8) == [b"\xff"]
    for key in b"", bytes(17):
        assert status_of(host.store, key, b"v") == Status.INVALID_KEY_SIZE


@pytest.mark.slow
def test_readers_see_whole_values_while_others_overwrite(shared_agent):
    def work(number):
        with NvmeHost(shared_agent.nvmeof[number % 2], buffer_bytes=1 << 18) as host:
            for turn in range(40):
                host.store(b"contested", bytes([mark := 40 * number + turn + 1]) * 1000 * mark)
                value, length = host.retrieve(b"contested", 1 << 18)
                assert value == value[:1] * length == value[:1] * 1000 * value[0]

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
    with NvmeHost(shared_agent.nvmeof[0]) as host:
        assert host.delete(b"contested")


def test_a_value_that_grows_during_a_retrieve_comes_whole(shared_agent, monkeypatch):
    lengths = [90_000, 30_000]
    with NvmeHost(shared_agent.nvmeof[0]) as reader, NvmeHost(shared_agent.nvmeof[0]) as writer:

        def grow_after_a_read(queue, *arguments):
            answer = execute(queue, *arguments)
            if queue is reader.io and lengths:
                writer.store(b"growing", bytes(lengths.pop()))
            return answer

        writer.store(b"growing", bytes(10_000))
        monkeypatch.setattr("kvlane_tools.nvme_host.host.execute", grow_after_a_read)
        assert reader.retrieve(b"growing") == (bytes(90_000), 90_000)
        writer.delete(b"growing")


@pytest.mark.slow
def test_several_queues_carry_more_commands_than_a_session_has_credits(host):
    queues = [host.open_queue(number, 100, 4096) for number in (2, 3)]
    for number, queue in enumerate(queues):
        for at in range(100):
            queue.buffers[at] = at
            queue.submit(kv_command(Kv.STORE, bytes([number, at]), 4096, command_id=at), 4096)
    for queue in queues:
        ended = []
        while len(ended) < 100:
            ended += queue.completions()
        assert sorted(ended) == [(at, 0, 0) for at in range(100)]
    assert host.retrieve(b"\1\7")[0] == b"\7" * 4096


@pytest.mark.slow
def test_the_queues_of_all_lanes_share_one_session_and_keep_the_order_of_a_key():
    with target(RDMA, "--set=sessions.max_sessions=2") as agent, ExitStack() as undo:
        hosts = [undo.enter_context(NvmeHost(each, buffer_bytes=4096)) for each in agent.nvmeof]
        queues = [host.open_queue(number, 30, 4096) for host in hosts for number in (2, 3)]

        def race(queue):
            for at in range(30):
                queue.buffers[at] = queues.index(queue)
                store = kv_command(Kv.STORE, bytes([at]), 4096, ONLY_IF_ABSENT, command_id=at)
                queue.submit(store, 4096)
            ended = []
            while len(ended) < 30:
                ended += queue.completions()
            assert {each.status for each in ended} <= {0, Status.KEY_EXISTS}
            return [(each.id, queues.index(queue)) for each in ended if not each.status]

        with ThreadPoolExecutor(3) as threads:  # one thread drives the NIC of both RDMA queues
            shares = queues[:1], queues[1:2], queues[2:]
            raced = threads.map(lambda some: [won for each in some for won in race(each)], shares)
            winners = sorted(itertools.chain(*raced))
        assert [key for key, _ in winners] == list(range(30))
        for key, winner in winners:
            assert hosts[key % 2].retrieve(bytes([key]))[0] == bytes([winner]) * 4096


def test_discovery_names_each_port(shared_agent):
    with NvmeHost(shared_agent.nvmeof[0], nqn=DISCOVERY_NQN) as host:
        _, page = execute(
            host.admin, NvmeCommand(Admin.GET_LOG_PAGE, dword10=767 << 16 | 0x70), b"", 3072
        )
    entries = struct.iter_unpack("<B31x32s192x256s256s256x", page[1024:])
    found = [(kind, nqn.rstrip(b"\0"), ip.strip(), port.strip()) for kind, port, nqn, ip in entries]
    ports = [address.rpartition(":")[2].encode() for address in shared_agent.nvmeof]
    rows = zip((3, 1), ports, strict=True)
    assert found == [(kind, DEFAULT_NQN.encode(), b"127.0.0.1", port) for kind, port in rows]


def test_a_wrong_remote_key_ends_only_its_rdma_connection(shared_agent):
    with NvmeHost(shared_agent.nvmeof[1]) as host, NvmeHost(shared_agent.nvmeof[1]) as other:
        other.store(b"k", b"old")
        host.io._region.rkey ^= 1
        with pytest.raises(TransferError):
            host.store(b"k", b"new")
        assert (other.retrieve(b"k"), other.delete(b"k")) == ((b"old", 3), True)


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("direction", ["_outward", "_inward"])
def test_a_short_rdma_queue_goes_on_while_acknowledgements_are_lost(
    shared_agent, monkeypatch, direction
):
    links, lost = [], []

    def keep_link(*arguments):
        links.append(FaultLink(*arguments))
        return links[-1]

    def push(datagram, now):
        if datagram.payload[0] == Opcode.RC_ACKNOWLEDGE and len(lost) < 4:  # of 7 retries
            lost.append(datagram)
        else:
            type(path).push(path, datagram, now)

    monkeypatch.setattr(assembly, "FaultLink", keep_link)
    options = {"faults": "delay_ms=0.001"}
    with NvmeHost(shared_agent.nvmeof[1], buffer_bytes=4096, device_options=options) as host:
        path = getattr(links[0], direction)
        path.push = push
        assert not any(host.exist(b"absent") for _ in range(20))
    assert len(lost) == 4


@pytest.mark.slow
def test_the_cmx_profile_has_no_delete_no_list_and_values_up_to_8_mib():
    with target("--set=nvmeof.profile=cmx") as agent, NvmeHost(agent.nvmeof[0]) as host:
        for value in b"first", bytes(8 << 20):
            host.store(b"k", value)
        assert status_of(host.store, b"k", bytes((8 << 20) + 1)) == Status.INVALID_VALUE_SIZE
        assert {status_of(host.delete, b"k"), status_of(host.list_keys)} == {Status.INVALID_OPCODE}
        identify = NvmeCommand(Admin.IDENTIFY, nsid=1, dword10=5, dword11=1 << 24)
        _, page = execute(host.admin, identify, b"", 4096)
        assert struct.unpack_from("<HI", page, 8) == struct.unpack_from("<H2xI", page, 72)
        assert struct.unpack_from("<HI", page, 8) == (16, 8 << 20)


@pytest.mark.slow
@pytest.mark.parametrize("port", [0, 1], ids=["tcp", "rdma"])
def test_the_cmx_profile_answers_the_commands_of_docas_samples_and_nixls_plugin(port):
    """Read from doca-samples 3.6.1 (the fio plugin and the reference initiator) and NIXL 1.6."""
    with target("--set=nvmeof.profile=cmx", RDMA) as agent, NvmeHost(agent.nvmeof[port]) as host:

        def identify(kind, nsid=1, command_set=0):
            command = NvmeCommand(
                Admin.IDENTIFY, nsid=nsid, dword10=kind, dword11=command_set << 24
            )
            return execute(host.admin, command, b"", 4096)[1]

        assert any(nguid := identify(0x00)[104:120])
        assert nguid == identify(0x05, command_set=1)[48:64] == identify(0x03)[4:20]
        assert identify(0x02, 0)[:8] == identify(0x07, 0, 1)[:8] == struct.pack("<II", 1, 0)
        assert identify(0x01, 0)[24:30] == b"kvlane"
        assert not any(identify(0x06, 0, 1))
        assert (identify(0x08)[14], identify(0x1C, 0)[0]) == (1, 2)
        for key in bytes(8), b"ckpt_0001", bytes(range(16)):  # a device's number, a name, a hash
            assert not host.exist(key)
            assert status_of(host.retrieve, key, 4096) == Status.KEY_DOES_NOT_EXIST
            assert status_of(host.store, key, b"a", if_present=True) == Status.KEY_DOES_NOT_EXIST
            host.store(key, b"first", if_absent=True)
            assert status_of(host.store, key, b"a", if_absent=True) == Status.KEY_EXISTS
            host.store(key, b"second", if_present=True)
            host.store(key, value := key * 1000)
            assert host.exist(key)
            assert host.retrieve(key, 4096) == (value[:4096], len(value))
            assert host.retrieve(key, 1 << 20) == (value, len(value))


@pytest.mark.slow
def test_namespaces_are_apart_and_only_for_their_hosts():
    namespaces = {"a": {"hosts": [HOST_NQN]}, "b": {"id": 7, "hosts": [HOST_NQN, OTHER]}}
    with target(f"--set=nvmeof.namespaces={json.dumps(namespaces)}") as agent:
        [address] = agent.nvmeof
        assert status_of(NvmeHost, address, host_nqn="nqn.third") == Status.INVALID_HOST
        wait_until(lambda: "'nqn.third'" in stats(agent).conditions.get("sessions_refused", ""))
        with (
            NvmeHost(address) as first,
            NvmeHost(address, host_nqn=OTHER) as other,
            host_driver.connect_sync(
                agent.control, namespace=host_driver.Namespace(name="a")
            ) as dpu,
        ):
            dpu.store([padded := b"k".ljust(32, b"\0")], [b"of the driver"])
            assert (first.exist(b"k"), first.delete(b"k"), first.list_keys()) == (False, False, [])
            first.store(b"k", b"of a")
            assert status_of(other.retrieve, b"k") == Status.INVALID_NAMESPACE
            assert execute(other.admin, NvmeCommand(Admin.IDENTIFY, dword10=2), b"", 4096)[1][
                :8
            ] == (struct.pack("<II", 7, 0))
            other.nsid = 7
            assert (other.exist(b"k"), other.delete(b"k"), other.list_keys()) == (False, False, [])
            assert (first.retrieve(b"k")[0], dpu.exist([padded]).all()) == (b"of a", True)


@pytest.mark.slow
def test_a_namespace_has_its_tenants_quota_pipeline_and_metrics(tmp_path):
    options = [*KeyPlace(tmp_path).agent_options, *files_in(tmp_path / "files")]
    options += (f"--set=tenants.team={{stored_bytes: 1MiB, share: 0.5, pipeline: '{AES}'}}",)
    options += ("--set=nvmeof.namespaces={team/kv: {hosts: any, persistent: true}}",)
    with target(*options, "--metrics=127.0.0.1:0") as agent, NvmeHost(agent.nvmeof[0]) as host:
        value = b"a secret" * 20_000
        statuses = [status_of(host.store, bytes([number]), value) for number in range(8)]
        assert (statuses[0], statuses[-1]) == (0, Status.CAPACITY_EXCEEDED)
        assert (host.retrieve(b"\0")[0], host.retrieve(b"\0", 5)) == (value, (b"a sec", len(value)))
        assert not any(b"a secret" in path.read_bytes() for path in tmp_path.glob("files/segment*"))
        status = CliRunner().invoke(main, ["status", agent.control]).output
        assert "1 controllers, 2 connections; no authentication" in status
        assert "team/kv" in status
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{agent.metrics}/metrics") as page:
            text = page.read().decode()
        assert "kvlane_nvmeof_connections 2.0" in text
        assert '"team/kv"' in text


@pytest.mark.slow
@pytest.mark.parametrize("option", [PERSISTENT, "--set=hbm.capacity_bytes=1MiB"])
def test_an_old_value_never_returns_from_the_files(tmp_path, option):
    options = (*files_in(tmp_path), "--capacity=1MiB", "--block-bytes=64KiB")
    keys = [bytes([number]) for number in range(60)]
    with target(*options, PERSISTENT) as agent, NvmeHost(agent.nvmeof[0]) as host:
        for key in keys:
            host.store(key, b"old" * 20_000)
    with target(*options, option) as agent, NvmeHost(agent.nvmeof[0]) as host:
        assert host.list_keys() == keys
        for number, key in enumerate(keys):
            for _ in range(1 + number % 2):
                host.store(key, key * 60_000)
        assert all(host.retrieve(key)[0] == key * 60_000 for key in keys)
        host.delete(keys[0])
        agent.process.kill()
        agent.process.wait()
    with target(*options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        left = host.list_keys()
        assert left == keys[1:] or (option != PERSISTENT and keys[0] not in left)
        assert all(host.retrieve(key)[0] == key * 60_000 for key in left)


@pytest.mark.hard
@pytest.mark.slow
def test_compressed_values_outlive_a_crash_and_a_lost_ssd_under_a_write_budget(tmp_path):
    options = [*KeyPlace(tmp_path).agent_options, *disks(tmp_path / "files", 3, parity=1)]
    options += "--capacity=1MiB", "--block-bytes=64KiB", "--set=nvme.drive_writes_per_day=0.01"
    options += (f"--set=tenants.team={{pipeline: 'zstd,{AES}'}}",)
    options += ("--set=nvmeof.namespaces={team/kv: {hosts: any, persistent: true}}",)
    wanted = {bytes([number]): Random(number).randbytes(30_000) * 2 for number in range(80)}
    with target(*options, RDMA) as agent:
        with NvmeHost(agent.nvmeof[0]) as first, NvmeHost(agent.nvmeof[1]) as second:
            for key, value in wanted.items():
                first.store(key, value[::-1])
                second.store(key, value)
            assert first.delete(deleted := wanted.popitem()[0])
        agent.process.kill()
        agent.process.wait()
    shutil.rmtree(lost := tmp_path / "files/disk-1")
    lost.mkdir()
    with target(*options) as agent, NvmeHost(agent.nvmeof[0]) as host:
        assert (host.list_keys(), host.exist(deleted)) == (list(wanted), False)
        assert all(host.retrieve(key)[0] == value for key, value in wanted.items())


@pytest.mark.slow
def test_an_old_value_never_returns_from_another_members_copy(tmp_path):
    def value_at(member):
        with NvmeHost(member.nvmeof[0]) as host:
            wait_until(lambda: not status_of(host.retrieve, b"k"))
            return host.retrieve(b"k")[0]

    with cluster_of(0, TCP, PERSISTENT, shared(copies=2), "--set=cluster.network=local") as cluster:
        members = cluster.add_together([list(files_in(tmp_path / name)) for name in "abc"])
        await_repair(cluster)
        for turn in range(6):
            with NvmeHost(members[turn % 3].nvmeof[0]) as host:
                wait_until(lambda turn=turn: not status_of(host.store, b"k", b"%d" % turn))
            assert {value_at(member) for member in members[: 1 + turn % 3]} == {b"%d" % turn}
        destroy(members[2], tmp_path / "c")
        await_repair(cluster)
        assert value_at(members[0]) == b"5"


@pytest.mark.slow
def test_only_the_right_key_connects_and_a_refusal_is_audited(tmp_path):
    (keys := tmp_path / "keys").write_text(f"{HOST_NQN} {chap_key(1)}\n")
    log, signing = tmp_path / "audit.log", tmp_path / "signing.key"
    assert CliRunner().invoke(main, ["audit", "keygen", str(signing)]).exit_code == 0
    settings = f"file={log}", f"signing_key_file={signing}", "data_every=1"
    audit = [f"--set=audit.{setting}" for setting in settings]
    with target(RDMA, f"--set=nvmeof.keys_file={keys}", *audit) as agent:
        for address in agent.nvmeof:
            with pytest.raises(PermissionDeniedError):
                NvmeHost(address, key=chap_key(2))
            assert status_of(NvmeHost, address) == Status.AUTHENTICATION_REQUIRED
            with NvmeHost(address, key=chap_key(1)) as host:
                host.store(b"k", b"v")
    lines = [line for line in log.read_text().splitlines() if HOST_NQN in line]
    assert [sum(word in line for line in lines) for word in ("WRONG_KEY", '"STORE"')] == [2, 2]


@pytest.mark.slow
def test_a_draining_agent_refuses_new_hosts_and_a_stopping_one_ends_its_queues():
    with target(RDMA) as agent, NvmeHost(agent.nvmeof[1]) as host:
        host.store(b"k", b"v")
        with closing(host_driver.control.ControlClient(agent.control)) as control:
            control.drain()
        assert status_of(NvmeHost, agent.nvmeof[0]) == Status.CONTROLLER_BUSY
        assert host.exist(b"k")
        assert agent.end()[0] == 0
        with pytest.raises(TransferError):
            host.exist(b"k")


def test_the_fixture_gives_a_target_on_both_transports(kvlane_nvmeof):
    kvlane_nvmeof.host(kvlane_nvmeof.tcp).store(b"key", b"value")
    assert kvlane_nvmeof.host(kvlane_nvmeof.rdma).retrieve(b"key") == (b"value", 5)


@pytest.mark.parametrize(
    ("nvmeof", "others", "text"),
    [
        ({"listen": "127.0.0.1:4420"}, {}, "write tcp://IP:PORT"),
        ({"listen": "tcp://localhost:4420"}, {}, "write tcp://IP:PORT"),
        ({"listen": "rdma://127.0.0.1:1 rdma://127.0.0.1:2"}, {}, "one for rdma"),
        ({"nqn": "kv"}, {}, "is no NQN"),
        ({"namespaces": {"a": {"id": 2}}}, {}, "hosts is empty"),
        ({"namespaces": {"a": {"hosts": "any"}, "b": {"hosts": "any"}}}, {}, "have the id 1"),
        ({"namespaces": {"a": {"hosts": "any", "persistent": True}}}, {}, "set nvme.directories"),
        ({}, {"security": {"tls_directory": "/tls"}}, "nvmeof.allow_unauthenticated"),
    ],
)
def test_bad_settings_are_refused_with_a_remedy(nvmeof, others, text):
    with pytest.raises(ConfigError, match=text):
        load_mapping(AgentConfig, {"nvmeof": {"listen": "tcp://127.0.0.1:0", **nvmeof}, **others})


@pytest.mark.parametrize("setting", [{"allow_unauthenticated": True}, {"keys_file": "/keys"}])
def test_an_agent_with_tls_opens_the_port_with_keys_or_on_request(setting):
    nvmeof = {"listen": "tcp://127.0.0.1:0", **setting}
    config = load_mapping(AgentConfig, {"nvmeof": nvmeof, "security": {"tls_directory": "/tls"}})
    assert list(config.nvmeof.served()) == ["nvme"]


@pytest.mark.slow
def test_a_taken_port_or_a_missing_file_of_keys_stops_the_start(shared_agent):
    options = [*(f"--nvmeof={address}" for address in shared_agent.nvmeof)]
    texts = "cannot listen", "cannot listen", "cannot be read"
    for option, text in zip([*options, "--set=nvmeof.keys_file=/none"], texts, strict=True):
        with pytest.raises(AssertionError, match=text), target(option):
            pass

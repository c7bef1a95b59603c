"""A GPU server's first day, on emulated cards: several networks, a late link, a flap, a reset."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from host_driver.control import ControlClient
from tests.support import programs
from tests.support.conversation_trace import conversation_trace
from tests.support.rdma.rank import RANKS
from tests.support.repository import ROOT
from tests.support.waiting import is_readable, wait_until

KVLANE = [sys.executable, "-m", "kvlane_tools.command_line.main"]
STORAGE, AGENT = RANKS, RANKS + 1
"""The indices of the server's storage NIC and of the agent's card, behind the compute NICs."""
NETWORKS = ",".join(["compute"] * RANKS + ["storage"] * 2)
PATIENCE_S = 200


def server(link_layer):
    options = {"devices": RANKS + 2, "networks": NETWORKS, "like": "connectx", "capture_packets": 0}
    if link_layer == "infiniband":  # only a timeout tells a rank that a NIC has another network
        options["ignore"] = ["no_answer:tests.support.rdma.rank"]
    marks = pytest.mark.rdma_devices(link_layer=link_layer, **options)
    return pytest.param(link_layer, marks=marks)


def started(undo, command):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    process = subprocess.Popen(command, cwd=ROOT, env=programs.environment(), **pipes)
    undo.enter_context(process)
    undo.callback(process.kill)
    return process


def line_of(process):
    assert is_readable(process.stdout, PATIENCE_S)
    return json.loads(process.stdout.readline())


def encrypted_on_ssd(folder):
    """The settings of a full memory tier above an SSD, with encryption."""
    keys = f"--key-directory={folder}/keys", f"--master-key-file={folder}/master"
    subprocess.run([*KVLANE, "keys", "init", *keys], check=True, env=programs.environment())
    (folder / "ssd").mkdir()
    return [
        "store.capacity_bytes=8MiB",
        f"nvme.directories={folder}/ssd",
        "nvme.capacity_bytes=1GiB",
        "offload.pipeline=aes-256-gcm",
        f"offload.key_directory={folder}/keys",
        f"offload.master_key_file={folder}/master",
    ]


@pytest.mark.long
@pytest.mark.parametrize("link_layer", [server("ethernet"), server("infiniband")])
def test_eight_ranks_keep_their_cache_through_a_late_link_a_flap_and_a_reset(
    link_layer, rdma_devices, tmp_path
):
    trace, card = conversation_trace(), rdma_devices[AGENT]
    names = [each.name for each in rdma_devices]
    settings = [
        "control.listen=127.0.0.1:0",
        "data.workers=2",
        "device.verbs=ibverbs",
        f"device.options.device={card.name}",
        "device.options.pkey_index=1",
        "store.block_bytes=8KiB",
        *(encrypted_on_ssd(tmp_path) if link_layer == "ethernet" else []),
    ]
    card.set_faults("port_down")
    with ExitStack() as undo:
        options = "--ready-json", "--exit-on-stdin-eof", *(f"--set={each}" for each in settings)
        agent = started(undo, [*KVLANE, "agent", *options])
        target = line_of(agent)["control"]
        operator = undo.enter_context(closing(ControlClient(target, 60_000)))
        ranks = []
        for rank in range(RANKS):  # its own compute NIC is the nearest, and storage the farthest
            order = ",".join([*names[rank:RANKS], *names[:rank], names[STORAGE]])
            program = [
                sys.executable,
                "-m",
                "tests.support.rdma.rank",
                target,
                order,
                trace,
                str(rank),
            ]
            ranks.append(started(undo, program))

        def all_take(transport):
            for each in ranks:
                print(transport, file=each.stdin, flush=True)
            for each in ranks:
                figures = line_of(each)
                assert (figures["lost"], figures["requests"] >= 10) == (0, True)

        def await_condition(name, words):
            wait_until(lambda: words in operator.stats().conditions.get(name, ""), PATIENCE_S)

        await_condition("nic_port_down", f"{card.name} port 1 is DOWN")
        all_take("tcp")
        card.set_faults("port_up")
        all_take("rdma")

        card.set_faults("port_down")
        await_condition("nic_port_down", "is DOWN")
        all_take("tcp")
        card.set_faults("port_up")
        all_take("rdma")

        card.set_faults("device_remove")
        await_condition("nic_failed", "fatal error")
        card.set_faults("device_add")
        await_condition("nic_error", "is open again")
        all_take("rdma")

        troubles = {"nic_failed", "nic_port_down", "rdma_not_used"}
        wait_until(lambda: not troubles & operator.stats().conditions.keys())
        for each in (*ranks, agent):
            each.stdin.close()
            assert each.wait(PATIENCE_S) == 0
    assert all(rdma_devices[each].counters()["rx_frames"] for each in (STORAGE, AGENT))

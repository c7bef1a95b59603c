"""The live switch and the link to it."""

import socket
from contextlib import ExitStack, closing

import pytest

from emulator.fabric.live_switch import LiveSwitch, LiveSwitchSettings
from emulator.link import cable
from emulator.link.switched import SwitchedLink
from emulator.link.udp import UdpLink
from emulator.nic.options import NicOptions
from emulator.wire.frames import Burst
from emulator.wire.gid import gid_halves
from kvlane.base.settings.config import load_mapping, parse_endpoint
from kvlane.errors import ConfigError
from tests.support.waiting import wait_until

LOSSLESS, LOSSY = 26 << 2, 8 << 2


@pytest.fixture
def undo():
    with ExitStack() as stack:
        yield stack


def started(undo, **settings):
    return undo.enter_context(closing(LiveSwitch(LiveSwitchSettings.of(settings, "test"))))


def attached(undo, switch):
    return undo.enter_context(closing(SwitchedLink(UdpLink("127.0.0.1"), switch.address)))


def send(link, peer, payloads, tos=LOSSLESS):
    burst = Burst(len(payloads), 4200 * len(payloads))
    frame = burst.frames[0].copy()
    frame.dst_hi, frame.dst_lo = gid_halves(peer.gid)
    frame.dst_port, frame.src_port, frame.tos = peer.udp_port, 49152, tos
    for payload in payloads:
        burst.append(payload, frame)
    assert link.send(burst) == len(payloads)


def received(link, room=16):
    link.receive(burst := Burst(room, 4200 * room), 0)
    return [(burst.payload(at), int(burst.frames.tos[at])) for at in range(burst.count)]


@pytest.mark.slow
def test_frames_arrive_whole_and_in_order_also_in_small_bursts(undo):
    switch, got = started(undo), []
    a, b = attached(undo, switch), attached(undo, switch)
    payloads = [bytes([n]) * (n * 41) for n in range(100)]
    send(a, b, payloads)
    wait_until(lambda: received(a) or got.extend(received(b, 3)) or len(got) == 100)
    assert got == [(each, LOSSLESS) for each in payloads]
    wait_until(lambda: received(a) or a.counters().get("tx_prio3_packets") == 100)


def test_a_nic_that_does_not_read_pauses_only_that_priority_of_its_senders(undo):
    switch, paused, sent, got = started(undo, gbps=10, watchdog_us=0), [0], [0], []
    a, b, c = (attached(undo, switch) for _ in range(3))
    a.on_pause = paused.append

    def is_stopped():
        received(a)
        if not paused[-1]:
            send(a, b, [bytes(4096)] * 128)
            sent[0] += 128
        return a.counters().get("rx_prio3_pause_transition") and paused[-1] == 1 << 3

    wait_until(
        lambda: is_stopped() and "tx_prio3_pause" in switch.counters().get("nic1>switch", ())
    )
    send(a, c, [b"lossy"], LOSSY)
    wait_until(lambda: received(a) or received(c) == [(b"lossy", LOSSY)])
    wait_until(lambda: received(a) or got.extend(received(b, 512)) or len(got) == sent[0])
    assert switch.totals()["drops"] == 0
    assert b.counters()["tx_prio3_pause"]


def test_a_nic_learns_the_dscp_map_of_its_switch(undo):
    switch, paused = started(undo, profile="sonic"), []
    a, b = attached(undo, switch), attached(undo, switch)
    a.on_pause = paused.append
    send(a, b, [b"data"] * 40, 4 << 2)
    assert (a.priority_of[[3, 26, 48, 63]].tolist(), paused) == ([3, 1, 6, 1], [1 << 4])
    wait_until(lambda: received(a) or a.counters().get("tx_prio4_packets") == 40)
    assert paused[-1] == 0


def test_a_frame_for_nobody_is_counted_and_returns_its_credit(undo):
    switch, paused = started(undo), []
    a, elsewhere = attached(undo, switch), undo.enter_context(closing(UdpLink("127.0.0.1")))
    a.on_pause = paused.append
    send(a, elsewhere, [b"lost"] * 40)
    assert paused == [1 << 3]
    wait_until(lambda: received(a) or paused[-1] == 0)
    wait_until(lambda: switch.totals()["drops"] == 40)


@pytest.mark.slow
@pytest.mark.parametrize("pfc", ["off", "0,3", list(range(8))])
def test_the_largest_switch_starts_without_more_settings(undo, pfc):
    assert started(undo, ports=64, pfc=pfc).totals()["nics"] == 0


def test_a_full_switch_refuses_until_a_port_is_free(undo):
    first = attached(undo, switch := started(undo, ports=1))
    with pytest.raises(ConfigError, match="all 1 ports are taken"):
        attached(undo, switch)
    first.close()
    wait_until(lambda: not switch.totals()["nics"])
    send(second := attached(undo, switch), second, [b"itself"])
    wait_until(lambda: received(second) == [(b"itself", LOSSLESS)])


@pytest.mark.parametrize("is_greeted", [False, True])
@pytest.mark.parametrize("junk", [b"GET / HTTP/1.1\r\n" * 9, b"\xff" * 99, b"\0" * 8 + b"\1" * 99])
def test_junk_ends_only_its_own_connection(undo, junk, is_greeted):
    link = attached(undo, switch := started(undo))
    with socket.create_connection(parse_endpoint(switch.address), 60) as stranger:
        if is_greeted:
            stranger.sendall(cable.message(cable.HELLO, b"", (0, 1, 1)))
            stranger.recv(1)
        stranger.sendall(junk)
        while stranger.recv(4096):
            pass
    send(link, link, [b"still"])
    wait_until(lambda: received(link) == [(b"still", LOSSLESS)])


def test_a_nic_outlives_its_switch_and_a_new_one_is_refused(undo, caplog):
    switch = LiveSwitch(LiveSwitchSettings())
    link = attached(undo, switch)
    switch.close()
    wait_until(lambda: received(link) or "is gone" in caplog.text)
    send(link, link, [b"lost"] * 99)
    assert (received(link), link.next_release(0)) == ([], None)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConfigError, match="start `kvlane fabric switch`"):
            SwitchedLink(UdpLink("127.0.0.1"), f"127.0.0.1:{closed.getsockname()[1]}")


@pytest.mark.parametrize(
    "options",
    [
        {"switch": "nowhere"},
        {"switch": "127.0.0.1:1", "link": "pcie"},
        {"dcqcn": "tuned"},
        {"dcqcn": "fast", "congestion_bps": 1},
        {"dcqcn": "rpg_gd=99", "congestion_bps": 1},
    ],
)
def test_unusable_options_of_a_nic_are_refused(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        load_mapping(NicOptions, options, "test")

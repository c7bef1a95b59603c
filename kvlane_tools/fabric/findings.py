"""Explains a run: the faults of a lossless network, each with its place and its remedy."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

import numpy as np

from dpu_agent.base.report.units import ms_text
from emulator.fabric.simulation import OFF
from emulator.fabric.state import PS_PER_MS, PS_PER_S
from kvlane.limits import MAX_FLOW_BYTES
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from kvlane_tools.fabric.playing import FabricRun
from kvlane_tools.fabric.victims import victims

_TIMEOUT_UNIT_MS = 0.004096
_PACKETS_OF_AN_ACK = 32
_MOST_NAMED_RANGES = 3


class FabricFinding(NamedTuple):
    """One fault."""

    name: str
    text: str


def findings(run: FabricRun) -> list[FabricFinding]:
    """Return the faults, causes before their effects."""
    settings = _lossy_priority, _headroom, _headroom_pool, _late_ecn, _window
    checks = (
        *settings,
        _deadlock,
        _storm,
        _slow_host,
        _failed_link,
        _early_timeout,
        _victim,
        _incomplete,
    )
    return [FabricFinding(check.__name__[1:], text) for check in checks for text in check(run)]


def _ranges_text(numbers: list[int]) -> str:
    runs = [[n for _, n in run] for _, run in groupby(enumerate(numbers), lambda p: p[1] - p[0])]
    texts = [f"{e[0]} to {e[-1]}" if e[2:] else " or ".join(map(str, e)) for e in runs]
    return " or ".join(texts[:_MOST_NAMED_RANGES])


def _lossy_priority(run: FabricRun) -> Iterator[str]:
    settings = run.network.settings
    for dscp in np.unique(run.flows.dscp).tolist():
        priority, other = settings.priority_of[dscp], ""
        drops = int(run.network.queues.refused_frames[run.network.host_count :, priority].sum())
        if dscps := settings.dscps_of(settings.lossless):
            other = f", or send with DSCP {_ranges_text(dscps)}"
        if not settings.dscp_map:
            other += (
                ". Here a priority is the DSCP divided by 8; for other switches set "
                "switch.dscp_map, or switch.profile to sonic"
            )
        if priority not in settings.lossless and (settings.lossless or drops):
            yield (
                f"Traffic with DSCP {dscp} is in priority {priority}, which has no PFC (lost "
                f"frames: {drops:,}); add {priority} to switch.pfc{other}."
            )


def _headroom(run: FabricRun) -> Iterator[str]:
    network, lossless = run.network, sorted(run.network.settings.lossless)
    drops = network.queues.refused_frames[:, lossless].sum(axis=1)
    is_short = network.ports.headroom_bytes < network.needed_headroom
    is_short[: network.host_count] = False
    if lossless and is_short.any():
        port = int(np.lexsort((network.needed_headroom, drops, is_short))[-1])
        lost, most = int(drops[is_short].sum()), network.needed_headroom.max()
        ports = np.bincount(network.ports.switch[network.host_count :]).max()
        more_bytes = (most - network.settings.headroom_bytes) * ports * len(lossless)
        more_bytes *= not network.settings.headroom_pool_bytes
        yield (
            f"Port {network.name(port)} has {network.ports.headroom_bytes[port]:,} bytes of "
            f"headroom, and its link needs {network.needed_headroom[port]:,} (frames lost despite "
            f"PFC: {lost:,}); set switch.headroom_bytes to {most}, the most that a link needs, or "
            f"to 0 for each link's own need. The shared room stays the same with "
            f"switch.buffer_bytes at {network.settings.buffer_bytes + more_bytes}."
        )


def _headroom_pool(run: FabricRun) -> Iterator[str]:
    network, drops = run.network, run.network.switches.pool_drops
    if drops.any():
        is_own = network.ports.switch[network.host_count :] == (at := int(drops.argmax()))
        is_used = network.queues.tx_xoffs[network.host_count :][is_own] > 0
        needed = network.ports.headroom_bytes[network.host_count :][is_own] @ is_used.sum(axis=1)
        yield (
            f"The shared headroom of switch {network.switch_names[at]} has run out (frames lost "
            f"despite PFC: {drops.sum():,}). Its ports that have paused may need {needed:,} bytes "
            f"together; raise switch.headroom_pool_bytes."
        )


def _window(run: FabricRun) -> Iterator[str]:
    nic, paths, nodes = run.scenario.nic, run.paths, run.network.nodes
    in_flight_bytes = paths.trip_ps * paths.rate_bps / (8 * PS_PER_S)
    in_flight_bytes *= run.flows.length > 2 * nic.window_bytes
    if (most_bytes := in_flight_bytes[at := in_flight_bytes.argmax()]) > nic.window_bytes:
        flow, gbps = run.flows[at], paths.rate_bps[at] / 1e9
        needed_bytes = int(most_bytes) + 2 * _PACKETS_OF_AN_ACK * nic.mtu_bytes
        needed_kib = min(1 << needed_bytes.bit_length(), MAX_FLOW_BYTES) >> 10
        yield (
            f"The window holds the flow from {nodes[flow.host]} to {nodes[flow.peer]} below "
            f"{gbps * nic.window_bytes / most_bytes:,.0f} of {gbps:,g} Gb/s, because its round "
            f"trip takes {ms_text(paths.trip_ps[at] / PS_PER_MS)}; set nic.window_bytes to "
            f"{needed_kib}KiB."
        )


def _late_ecn(run: FabricRun) -> Iterator[str]:
    network, settings = run.network, run.network.settings
    own, switch = network.queues[network.host_count :], network.ports.switch[network.host_count :]
    xoffs, marks = (np.bincount(switch, own[n].sum(axis=1)) for n in ("tx_xoffs", "marked_frames"))
    most = (network.switches.shared_bytes * settings.alpha / (1 + settings.alpha)).astype(np.int64)
    marked_at = np.full(len(most), np.iinfo(np.int64).max)
    np.minimum.at(marked_at, switch, network.ports.ecn_min_bytes[network.host_count :])
    is_late = (xoffs > 0) & ((marks == 0) | (most <= marked_at))
    if run.scenario.nic.dcqcn != OFF and is_late.any():
        at = int(np.argmax(xoffs * is_late))
        yield (
            f"PFC acts before ECN in switch {network.switch_names[at]}: it has sent "
            f"{xoffs[at]:,.0f} XOFFs and {marks[at]:,.0f} marks. A port is paused at {most[at]:,} "
            f"bytes or less, and marking begins at {marked_at[at]:,}; lower "
            f"switch.ecn_min_bytes and ecn_max_bytes, or raise switch.alpha or buffer_bytes."
        )


def _deadlock(run: FabricRun) -> Iterator[str]:
    network = run.network
    if cycle := run.cycle or ([] if run.simulation.has_ended else network.paused_cycle()):
        storms = network.totals()["storms"]
        end = "The watchdog has ended it by dropping" if storms else "No watchdog has ended it"
        way = " > ".join(network.nodes[port] for port in [*cycle, cycle[0]])
        yield (
            f"A deadlock has paused the cycle {way}. {end}; route so that no cycle of links "
            f"carries lossless traffic."
        )


def _storm(run: FabricRun) -> Iterator[str]:
    network, storms = run.network, run.network.queues.storms.sum(axis=1)
    stuck = [host for host, bps in run.scenario.receive_bps.items() if not bps]
    sources = [host for host in stuck if network.ports.pausing[host]]
    if not sources and storms.any() and not run.cycle:
        yield (
            f"The watchdog of port {network.name(storms.argmax())} has taken congestion for a "
            f"pause storm, and frames were dropped ({network.queues.dropped_frames.sum():,}); "
            f"raise switch.watchdog_us."
        )
    elif sources:
        dropped = f"has made the watchdog drop frames ({network.queues.dropped_frames.sum():,})"
        end = "holds its senders, and no watchdog has ended it"
        if network.ports.is_down[sources].all():
            end = "has held its senders until its link failed"
        end = dropped if storms.any() else end
        yield (
            f"A pause storm from {network.nodes[sources[0]]} {end}; find out why that node takes "
            f"no frames."
        )


def _slow_host(run: FabricRun) -> Iterator[str]:
    network, queues = run.network, run.network.settled_queues()
    paused_ps = {
        h: queues.tx_pause_ps[h].max() for h, bps in run.scenario.receive_bps.items() if bps
    }
    if any(paused_ps.values()):
        host = max(paused_ps, key=paused_ps.__getitem__)
        yield (
            f"Host {network.nodes[host]} takes frames more slowly than they come, and has paused "
            f"its switch for {ms_text(paused_ps[host] / PS_PER_MS)}; speed it up, or give its "
            f"traffic a lossless priority of its own."
        )
    if (discards := queues.refused_frames[: network.host_count].sum(axis=1)).any():
        host = int(discards.argmax())
        fault, remedy = "frames more slowly than they come", "speed it up, or give its traffic PFC"
        if run.scenario.receive_bps.get(host) == 0:
            fault, remedy = "no frames", "find out why, because PFC would only spread the fault"
        yield (
            f"Host {network.nodes[host]} takes {fault}, and its NIC has discarded some "
            f"({discards[host]:,}); {remedy}."
        )


def _failed_link(run: FabricRun) -> Iterator[str]:
    if (lost := run.network.ports.lost_frames).any():
        yield (
            f"Failed or lossy links have lost frames ({lost.sum():,}), most at port "
            f"{run.network.name(lost.argmax())}. A flow whose last frames are lost waits for its "
            f"ACK timeout, {_timeout_text(run)}; nic.ack_timeout_code sets it."
        )


def _timeout_text(run: FabricRun) -> str:
    return ms_text(_TIMEOUT_UNIT_MS * 2**run.scenario.nic.ack_timeout_code)


def _early_timeout(run: FabricRun) -> Iterator[str]:
    timeouts = run.simulation.nic_counters()["local_ack_timeout_err"]
    if timeouts and run.simulation.has_ended and not run.network.totals()["drops"]:
        yield (
            f"ACKs have timed out ({timeouts:,}) although no frame was lost, because queues and "
            f"pauses last longer than {_timeout_text(run)}; raise nic.ack_timeout_code."
        )


def _victim(run: FabricRun) -> Iterator[str]:
    found, are_all = victims(run)
    if not found:
        return
    network, worst = run.network, max(found, key=lambda each: each.slowdown)
    ends = [network.nodes[worst.flow.host], network.nodes[worst.flow.peer]]
    source, target = ends[:: -1 if worst.flow.opcode == WrOpcode.RDMA_READ else 1]
    if network.ports.peer[worst.root] in run.scenario.receive_bps:
        remedy = ", or speed up that host"
    else:
        remedy = ", or set nic.dcqcn" * (run.scenario.nic.dcqcn == OFF)
    count = "in all" if are_all else "or more"
    yield (
        f"The flow from {source} to {target} is a victim ({len(found):,} {count}): it took "
        f"{ms_text(worst.took_ps / PS_PER_MS)}, {worst.slowdown:.1f} times as long as its path and "
        f"the traffic on it explain. Port {network.name(worst.paused)} was paused for the queue at "
        f"{network.name(worst.root)}; give the flow another lossless priority{remedy}."
    )


def _incomplete(run: FabricRun) -> Iterator[str]:
    nodes, left = run.network.nodes, f"Flows are incomplete ({(~run.is_done).sum():,})"
    if len(failed := run.flows[run.flows.status != 0]):
        flow = failed[failed.end.argmin()]
        yield (
            f"{left}. That from {nodes[flow.host]} to {nodes[flow.peer]} has failed first, with "
            f"{WcStatus(flow.status).name}; the other findings name the cause."
        )
    elif not run.simulation.has_ended:
        is_late = run.network.record.started < run.network.record.start_count
        cause = "some start later" if is_late else "they are under way or paused"
        yield (
            f"{left} after {ms_text(run.network.now_ps / PS_PER_MS)}, because {cause}; unless "
            f"another finding names a fault, raise limit_ms."
        )

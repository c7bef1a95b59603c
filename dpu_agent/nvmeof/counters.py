"""The figures of the NVMe over Fabrics target."""

from dpu_agent.base.counters import Count, FigureGroup, Gauge

COUNTERS = FigureGroup(
    "NVMe over Fabrics",
    "kvlane_",
    Gauge("nvmeof_controllers", "controllers of NVMe hosts; absent without the target"),
    Gauge("nvmeof_connections", "open connections, one for each queue"),
    Count("nvmeof_member_steps", "steps of commands that a lane has left to the cluster's node"),
    Count(
        "nvmeof_refused_hosts",
        "hosts that were unknown, had a wrong key or found no free controller",
        is_trouble=True,
    ),
    Count(
        "nvmeof_failed_connections",
        "connections that were refused, or ended by bad input, a stall or a missed keep-alive",
        is_trouble=True,
    ),
    Count(
        "nvmeof_failed_commands", "commands that ended with a status that may pass", is_trouble=True
    ),
)

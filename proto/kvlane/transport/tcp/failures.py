"""Why a TCP connection has ended, in words, from the status of a completion."""

from __future__ import annotations

from kvlane.transport.verbs.enums import WcStatus

_LOST = "was closed or has timed out; check that its process runs, and the network to it"
_CAUSES: dict[int, str] = {
    WcStatus.RETRY_EXC_ERR: _LOST,
    WcStatus.WR_FLUSH_ERR: _LOST,
    WcStatus.BAD_RESP_ERR: "has carried damaged bytes; check the network and its proxies, and "
    "that no buffer changes during its STORE",
    **dict.fromkeys(
        (WcStatus.LOC_ACCESS_ERR, WcStatus.LOC_PROT_ERR, WcStatus.REM_ACCESS_ERR),
        "was ended by a transfer outside the registered memory; keep memory registered until "
        "its calls have ended",
    ),
}
_BROKEN_RULE = "was ended by a frame that breaks the protocol; use the same release at both ends"


def explain_end(status: int, peer: str) -> str:
    """Name the connection to ``peer``, the cause of its end, and the remedy."""
    return f"the TCP connection to {peer} {_CAUSES.get(status, _BROKEN_RULE)}"

"""Trial handshakes within this process, by both TLS stacks: Python's and gRPC's.

Each refuses certificates that the other takes, and the lists change with their releases. So no
rule about keys and extensions can replace a handshake.
"""

from __future__ import annotations

import secrets
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import grpc

from kvlane.base.system.descriptors import memfd_create
from kvlane.control.options import CLIENT_OPTIONS

_FLIGHTS = 3
_TIMEOUT_S = 30
_GRACE_S = 1
"""After a stop without grace, gRPC may print the trial's end as an error."""


class TlsEnd(NamedTuple):
    """One end of a handshake, as PEM."""

    authorities: bytes
    chain: bytes
    key: bytes


def ssl_context(end: TlsEnd, *, accepts: bool) -> ssl.SSLContext:
    """Return a context for mutual TLS 1.3 that checks no address; raise ``OSError``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as gRPC, trust an intermediate too
    context.load_verify_locations(cadata=end.authorities.decode())
    with open(memfd_create("kvlane-tls"), "wb") as file:  # the ssl module reads keys only by name
        file.write(end.chain + end.key)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    if accepts:
        context.num_tickets = 0
    return context


def reason_of(error: BaseException) -> str:
    """Return TLS's own words for a failed handshake; empty if TLS is not the cause."""
    return getattr(error, "verify_message", "") or getattr(error, "reason", "") or ""


def ssl_refusal(end: TlsEnd, *, as_server: bool) -> str:
    """Return why Python's TLS refuses the end's certificate in a role; empty if it does not."""
    try:
        client, server = (ssl_context(end, accepts=accepts) for accepts in (False, True))
        (server if as_server else client).verify_mode = ssl.CERT_NONE
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        sides = [client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)]
        for side in sides * _FLIGHTS:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except OSError as error:
        return reason_of(error) or str(error)
    return "" if all(side.version() for side in sides) else "the handshake does not end"


def grpc_refusal(served: TlsEnd, address: str, offered: TlsEnd | None = None) -> str:
    """Return why gRPC cannot connect to a server named ``address``; empty if it can.

    The server's authorities judge both certificates.
    """
    target = f"unix-abstract:kvlane-tls-{secrets.token_hex(16)}"
    pairs, trusted = [(served.key, served.chain)], served.authorities
    server = grpc.server(ThreadPoolExecutor(1))
    try:
        server.add_secure_port(target, grpc.ssl_server_credentials(pairs, trusted, bool(offered)))
        server.start()
    except RuntimeError:
        return "it cannot load the key, or open a socket"
    try:
        client = grpc.ssl_channel_credentials(
            trusted, offered.key if offered else None, offered.chain if offered else None
        )
        options = (*CLIENT_OPTIONS, ("grpc.ssl_target_name_override", address))
        with grpc.secure_channel(target, client, options) as channel:
            channel.unary_unary("/kvlane.Trial/Nothing", None, None)(b"", timeout=_TIMEOUT_S)
    except grpc.RpcError as error:
        if error.code() is not grpc.StatusCode.UNIMPLEMENTED:
            return (error.details() or error.code().name).rpartition(f"{target}: ")[2]
    finally:
        server.stop(_GRACE_S).wait()
    return ""

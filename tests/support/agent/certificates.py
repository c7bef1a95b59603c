"""Certificates of any kind, as other authorities than `kvlane certs` issue them."""

from __future__ import annotations

import ipaddress
import secrets
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvlane.control.options import CLIENT_OPTIONS
from kvlane.control.tls import _now

PEM = serialization.Encoding.PEM
SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
AGENT_URI = x509.UniformResourceIdentifier("spiffe://kvlane/agent")
LOOPBACK = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))


@dataclass(frozen=True)
class Issued:
    certificate: x509.Certificate
    key: Any

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(PEM)

    def key_pem(self, form: Any = serialization.PrivateFormat.PKCS8) -> bytes:
        return self.key.private_bytes(PEM, form, serialization.NoEncryption())


def issue(
    issuer: Issued | None,
    *extensions: Any,
    name: str = "",
    key: Any = None,
    days: tuple[float, float] = (-1, 365),
    **signing: Any,
) -> Issued:
    """``days`` are begin and end, from now. A later extension replaces one of its type."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    now = _now()  # the clock that checks them
    subject = x509.Name.from_rfc4514_string(f"CN={name or secrets.token_hex(4)}")
    signer_name, signer = (issuer.certificate.subject, issuer.key) if issuer else (subject, key)
    begins, ends = (now + timedelta(days=each) for each in days)
    builder = x509.CertificateBuilder(
        signer_name, subject, key.public_key(), x509.random_serial_number(), begins, ends
    )
    for each in {each.oid: each for each in extensions}.values():
        builder = builder.add_extension(each, isinstance(each, x509.UnrecognizedExtension))
    return Issued(builder.sign(signer, **{"algorithm": hashes.SHA256(), **signing}), key)


def authority(issuer: Issued | None = None, *extensions: Any, **how: Any) -> Issued:
    return issue(issuer, x509.BasicConstraints(True, None), *extensions, **how)


def leaf(issuer: Issued | None, *extensions: Any, **how: Any) -> Issued:
    """An agent's certificate for loopback, which also does for a host."""
    names = x509.SubjectAlternativeName([AGENT_URI, LOOPBACK])
    return issue(issuer, names, x509.ExtendedKeyUsage([SERVER, CLIENT]), *extensions, **how)


def key_usage(*allowed: str) -> x509.KeyUsage:
    names = "digital_signature content_commitment key_encipherment data_encipherment key_agreement"
    names += " key_cert_sign crl_sign encipher_only decipher_only"
    return x509.KeyUsage(**{name: name in allowed for name in names.split()})


def contents(trusted: list[Issued], *chain: Issued) -> list[bytes]:
    """The bytes of ca.pem, cert.pem and key.pem."""
    return [*(b"".join(each.pem for each in file) for file in (trusted, chain)), chain[0].key_pem()]


def write_directory(path: Path, files: list[bytes]) -> Path:
    path.mkdir(exist_ok=True)
    for name, content in zip(("ca.pem", "cert.pem", "key.pem"), files, strict=True):
        (path / "draft").write_bytes(content)
        (path / "draft").replace(path / name)
    return path


def grpc_connects(served: list[bytes], offered: list[bytes]) -> bool:
    """Whether gRPC itself shakes hands between a server and a client with these files."""
    server = grpc.server(ThreadPoolExecutor(1))
    credentials = grpc.ssl_server_credentials([(served[2], served[1])], served[0], True)
    try:
        port = server.add_secure_port("127.0.0.1:0", credentials)
    except RuntimeError:
        return False
    server.start()
    client = grpc.ssl_channel_credentials(offered[0], offered[2], offered[1])
    with grpc.secure_channel(f"127.0.0.1:{port}", client, CLIENT_OPTIONS) as channel:
        code = channel.unary_unary("/none/None").future(b"", timeout=60).code()
    server.stop(0).wait()
    return code == grpc.StatusCode.UNIMPLEMENTED

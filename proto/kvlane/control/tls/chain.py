"""Certificates and keys from PEM files as people save them, and the way from one to its root."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from kvlane.errors import ConfigError

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
_MAX_DEPTH = 100
_BLOCK = re.compile(r"([A-Z ]+)-----([^-]*)-----END \1-----")


def _blocks(saved: bytes, kind: str) -> Iterator[bytes]:
    """Yield a kind's PEM blocks, whatever the indentation and the text around."""
    text = saved.decode(errors="replace")
    for part in text.split("-----BEGIN ")[1:]:
        if found := _BLOCK.match(part):
            label, body = found[1], "".join(found[2].split())
            if label.endswith(kind):
                yield f"-----BEGIN {label}-----\n{body}\n-----END {label}-----\n".encode()
        elif "-----END " not in part or part.split("-")[0].endswith(kind):
            raise ValueError("the block is cut off or damaged")


def certificates_in(saved: bytes, where: Path) -> list[x509.Certificate]:
    """Return a file's certificates, at least one, or raise ``ConfigError``."""
    try:
        found = [*map(x509.load_pem_x509_certificate, _blocks(saved, "CERTIFICATE"))]
        for certificate in found:
            _ = certificate.subject, certificate.issuer  # they are parsed at their first use
    except (ValueError, TypeError, x509.InvalidVersion):
        found = []
    if not found:
        raise ConfigError(
            f"{where} is cut off or has no PEM certificate in UTF-8; copy it anew, or convert "
            f"it with `openssl x509`"
        )
    return found


def key_in(saved: bytes, where: Path) -> PrivateKey:
    """Return a file's private key, or raise ``ConfigError``."""
    try:
        key = serialization.load_pem_private_key(b"".join(_blocks(saved, "PRIVATE KEY")), None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, PrivateKey):
        raise ConfigError(
            f"{where} has no usable key; give an ECDSA or RSA key as unencrypted PEM in UTF-8"
        )
    return key


def pem_of(*items: x509.Certificate | PrivateKey) -> bytes:
    """Return the form that every TLS stack reads."""
    pem, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return b"".join(
        each.public_bytes(pem)
        if isinstance(each, x509.Certificate)
        else each.private_bytes(pem, form, serialization.NoEncryption())
        for each in items
    )


def belongs_to(certificate: x509.Certificate, key: PrivateKey) -> bool:
    """Return whether the certificate is for this key."""
    try:
        return certificate.public_key() == key.public_key()
    except (ValueError, UnsupportedAlgorithm):
        return False


def is_valid(certificate: x509.Certificate, now: datetime) -> bool:
    """Return whether ``now`` lies between the certificate's begin and end."""
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc


def best_first(certificates: Iterable[x509.Certificate], now: datetime) -> list[x509.Certificate]:
    """Put renewed certificates before their former ones, because gRPC tries only the first."""
    return sorted(
        certificates, key=lambda each: (not is_valid(each, now), now - each.not_valid_after_utc)
    )


def path_to_root(
    leaf: x509.Certificate, sent: list[x509.Certificate], trusted: list[x509.Certificate]
) -> list[x509.Certificate]:
    """Return the leaf, its issuer, that one's issuer and so on, as far as the lists have them."""
    path = [leaf]
    while len(path) < _MAX_DEPTH and not _has_issued(last := path[-1], last):
        candidates = trusted if last in trusted else trusted + sent
        issuers = (each for each in candidates if each not in path and _has_issued(each, last))
        if (issuer := next(issuers, None)) is None:
            break
        path.append(issuer)
    return path


def path_first(
    path: list[x509.Certificate], found: list[x509.Certificate]
) -> list[x509.Certificate]:
    """Return a file's certificates once each, in the order that TLS wants."""
    return [*dict.fromkeys([each for each in path if each in found] + found)]


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    if issuer.subject != certificate.issuer:
        return False
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except (ValueError, TypeError, UnsupportedAlgorithm):
        pass  # a handshake judges the algorithms that are unknown here
    return True

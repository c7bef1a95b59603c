"""TLS directories: read and follow one, or make them for a test set-up.

A directory has the authorities (ca.pem), a certificate with its chain (cert.pem) and its key
(key.pem). The certificate's one URI is its SPIFFE identity. Import this module only when TLS is on.
"""

from __future__ import annotations

import ipaddress
import logging
import os
import re
import secrets
import stat
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvlane.base.text.saved_files import UnreadableFileError, cause_of, read_bytes
from kvlane.control.identities import AGENT, HOST, OPERATOR, role_of
from kvlane.control.tls.chain import (
    belongs_to,
    best_first,
    certificates_in,
    is_valid,
    key_in,
    path_first,
    path_to_root,
    pem_of,
)
from kvlane.control.tls.trial import TlsEnd, grpc_refusal, ssl_refusal
from kvlane.errors import ConfigError
from kvlane.limits import MAX_PEM_FILE_BYTES

CA_FILE, CERT_FILE, KEY_FILE = FILES = ("ca.pem", "cert.pem", "key.pem")
TRUST_DOMAIN = "spiffe://kvlane"
AUTHORITY = "authority"
DEFAULT_DAYS = 365
_AUTHORITY_DAYS = 3650
_CLOCK_SKEW = timedelta(hours=1)
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_DNS_NAME = re.compile(r"(\*\.)?[A-Za-z0-9][A-Za-z0-9._-]{0,252}")
_CURVES = ("secp256r1", "secp384r1")
_USUAL = (
    "with digitalSignature, by a CA without constraints on IP addresses, and with SHA-256 and "
    "P-256 or RSA-2048 throughout the chain"
)
_NEAR_END, _LIFE_PARTS = timedelta(days=30), 4
"""An end is near within this time, and within the last of so many parts of a shorter life."""
_HANDSHAKE_WAIT_S = 2.0
_TRY_AGAIN_S = 60.0
_log = logging.getLogger(__name__)

_Issuer = tuple[x509.Certificate, ec.EllipticCurvePrivateKey]


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The checked contents of a TLS directory, as plain PEM."""

    authorities: bytes
    chain: bytes
    key: bytes = field(repr=False)
    identity: str
    expires: datetime
    """The earliest end of the certificate and its issuers."""
    addresses: tuple[str, ...] = ()
    path: tuple[x509.Certificate, ...] = ()
    """The certificate, and then its issuers."""
    is_listed: bool = True
    """Whether the authorities vouch for the certificate."""

    @property
    def has_expired(self) -> bool:
        """True once peers refuse the certificate."""
        return self.expires < _now()

    def near_end(self) -> str:
        """Name the first certificate of the chain that ends soon or has ended; else empty."""
        for each in sorted(self.path, key=lambda each: each.not_valid_after_utc):
            ends = each.not_valid_after_utc
            if ends - _now() < min(_NEAR_END, (ends - each.not_valid_before_utc) / _LIFE_PARTS):
                what = "the certificate" if each is self.path[0] else _authority_name(each)
                return f"{what} {'expired' if ends < _now() else 'expires'} at {ends}"
        return ""


def is_agent(identity: str) -> bool:
    """Return whether a SPIFFE identity's path is /agent or lies below it."""
    return role_of(identity) == AGENT


class TlsDirectory:
    """A directory whose files may be replaced at any time. Any thread may use it."""

    def __init__(
        self, path: str | Path, *, of_agent: bool = False, of_member: bool = False
    ) -> None:
        """Raise ``ConfigError`` if the files are unusable now. A member also connects."""
        self.path, self._of_agent, self._of_member = Path(path), of_agent, of_member
        self._lock = threading.Lock()
        self._refused: tuple[TlsFiles, float, str] | None = None
        """The last files that failed a handshake, the time for another trial, and the cause."""
        self._slow_look: threading.Thread | None = None
        self._saved = self._read()
        self.files = self._checked(self._saved, must_be_listed=of_member)
        """The files in use."""
        self.problem = ""
        """The reason why the files on disk are not the ones in use; empty if they are."""

    def current(self) -> TlsFiles:
        """Return the files on disk, or the last usable ones while those are unusable."""
        with self._lock:
            try:
                if (found := self._read()) != self._saved:
                    old, new = self.files, self._checked(found, self.files.is_listed)
                    self.files, self._saved = new, found
                    if self._of_agent and (lost := sorted({*old.addresses} - {*new.addresses})):
                        _log.warning(
                            "the new certificate does not name %s; hosts that use such an address "
                            "cannot connect until it does",
                            ", ".join(lost),
                        )
                self.problem = ""
            except ConfigError as error:
                if self.problem != str(error):
                    _log.warning("the former certificate stays in use: %s", error)
                self.problem = str(error)
            return self.files

    def for_handshake(self) -> TlsFiles:
        """Like ``current``, but with a short wait, since a trial may need the calling thread."""
        with suppress(ConfigError):
            if self._read() == self._saved:
                return self.files
        if self._slow_look is None or not self._slow_look.is_alive():
            look = threading.Thread(target=self.current, name="kvlane-tls", daemon=True)
            with suppress(RuntimeError):  # Linux has refused the thread
                look.start()
                look.join(_HANDSHAKE_WAIT_S)
                self._slow_look = look
        return self.files

    def _read(self) -> list[bytes]:
        return [_read_pem(self.path / name) for name in FILES]

    def _checked(self, saved: list[bytes], must_be_listed: bool) -> TlsFiles:
        where, now = self.path / CERT_FILE, _now()
        trusted = best_first(certificates_in(saved[0], self.path / CA_FILE), now)
        sent = best_first(certificates_in(saved[1], where), now)
        key = key_in(saved[2], self.path / KEY_FILE)
        if (leaf := next((each for each in sent if belongs_to(each, key)), None)) is None:
            raise ConfigError(f"{where} does not belong to {KEY_FILE}; copy both anew")
        identity, addresses = _names_of(leaf, where)
        path = path_to_root(leaf, sent, trusted)
        for each in path:
            source = self.path / CA_FILE if each in trusted else where
            _require_valid(
                each, str(where) if each is leaf else f"{source}: {_authority_name(each)}"
            )
        if self._of_agent and not is_agent(identity):
            raise ConfigError(
                f"{where} names {identity!r}, which is no agent; use a certificate for "
                f"spiffe://DOMAIN/{AGENT} or a path below it"
            )
        if self._of_agent and not addresses:
            raise ConfigError(f"{where} names no address; add the DNS name or IP that hosts use")
        if isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name not in _CURVES:
            raise ConfigError(f"{where} has the curve {key.curve.name}; use P-256, P-384 or RSA")
        is_listed = any(each in trusted for each in path)
        stranger = (
            f"{where} comes from {path[-1].issuer.rfc4514_string()!r}, whose certificate is not in "
            f"{CA_FILE}; add the intermediates to {CERT_FILE}, or the authority to {CA_FILE}"
        )
        if must_be_listed and not is_listed:
            raise ConfigError(stranger)
        expires = min(each.not_valid_after_utc for each in path)
        pems = pem_of(*path_first(path, trusted)), pem_of(*path_first(path, sent)), pem_of(key)
        files = TlsFiles(*pems, identity, expires, addresses, tuple(path), is_listed)
        self._require_handshakes(files)
        if not is_listed:  # agents and hosts may have authorities of their own
            _log.warning("unless the other end lists its issuer, it will refuse: %s", stranger)
        for each in trusted:
            if each.not_valid_after_utc < now:
                where, name = self.path / CA_FILE, _authority_name(each)
                _log.warning("%s: %s has expired; renew it, or take it out", where, name)
        if not self._of_agent and (end := files.near_end()):
            _log.warning("%s: %s; renew it", self.path, end)
        return files

    def _require_handshakes(self, files: TlsFiles) -> None:
        last = self._refused
        if last is None or last[0] != files or last[1] < time.monotonic():
            if not (cause := next(filter(None, self._refusals(files)), "")):
                return
            last = self._refused = files, time.monotonic() + _TRY_AGAIN_S, cause
        raise ConfigError(f"{self.path / CERT_FILE} fails a handshake {last[2]}")

    def _refusals(self, files: TlsFiles) -> Iterator[str]:
        """Yield the cause and remedy of each failed trial."""
        trusted = files.authorities if files.is_listed else pem_of(files.path[-1])
        own = TlsEnd(trusted, files.chain, files.key)
        roles = {"serverAuth": self._of_agent, "clientAuth": self._of_member or not self._of_agent}
        for usage in filter(roles.get, roles):
            if cause := ssl_refusal(own, as_server=usage == "serverAuth"):
                yield f"for {usage} ({cause}); issue it with that usage, {_USUAL}"
        if self._of_agent:
            cause = grpc_refusal(own, files.addresses[0].replace("*", "any"))
        else:
            root = _issue(secrets.token_hex(16), TRUST_DOMAIN, [], 1, None)
            agent, key = _issue(AGENT, TRUST_DOMAIN, [x509.DNSName(AGENT)], 1, root)
            cause = grpc_refusal(
                TlsEnd(trusted + pem_of(root[0]), pem_of(agent), pem_of(key)), AGENT, own
            )
        if cause:
            yield f"of gRPC ({cause}); issue it {_USUAL}"


def _authority_name(certificate: x509.Certificate) -> str:
    return f"the authority {certificate.subject.rfc4514_string()!r}"


def _require_valid(certificate: x509.Certificate, name: str) -> None:
    if not is_valid(certificate, _now()):
        begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        raise ConfigError(
            f"{name} {'has expired' if ends < _now() else 'is too new'}: it is valid only from "
            f"{begins} to {ends}; renew it, or check the clock"
        )


def _names_of(certificate: x509.Certificate, where: Path) -> tuple[str, tuple[str, ...]]:
    """Return the identity and the addresses."""
    with suppress(
        x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, ValueError
    ):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        if uri.startswith("spiffe://"):
            addresses = (each for each in names if isinstance(each, x509.DNSName | x509.IPAddress))
            return uri, tuple(str(each.value) for each in addresses)
    raise ConfigError(f"{where} names no identity; give it one URI, spiffe://DOMAIN/PATH")


def make_certificates(
    folder: str | Path,
    agent_hosts: Iterable[str],
    host_names: Iterable[str],
    days: float = DEFAULT_DAYS,
    operator_names: Iterable[str] = (),
) -> dict[str, Path]:
    """Write folder/agent, and folder/NAME for each host and operator; return them by identity.

    The authority in folder/authority is made once, so a later call adds or renews certificates.
    """
    folder, hosts = Path(folder), list(agent_hosts)
    wanted: dict[str, list[x509.GeneralName]] = {}
    if hosts:
        wanted[AGENT] = [_address(host) for host in dict.fromkeys([*hosts, *_LOOPBACK])]
    roles = dict.fromkeys(host_names, HOST)
    for name in operator_names:
        if roles.setdefault(name, OPERATOR) == HOST:
            raise ConfigError(f"{name!r} names a host and an operator; give each its own name")
    for name in roles:
        if not _NAME.fullmatch(name) or name.lower() in (AGENT, AUTHORITY):
            raise ConfigError(
                f"{name!r} cannot name a host or operator; use up to 64 letters, digits, dots and "
                f"dashes, and neither {AGENT} nor {AUTHORITY}"
            )
        wanted[name] = []
    made = {}
    try:
        issuer = _authority(folder / AUTHORITY)
        for name, addresses in wanted.items():
            identity = f"{TRUST_DOMAIN}/{AGENT if addresses else f'{roles[name]}/{name}'}"
            made[identity] = folder / name
            _write(folder / name, issuer[0], *_issue(name, identity, addresses, days, issuer))
    except OSError as error:
        raise ConfigError(f"{folder} cannot be used ({error}); choose another folder") from None
    return made


def _address(host: str) -> x509.GeneralName:
    try:
        address = ipaddress.ip_address(host.strip("[]"))
        if not address.is_unspecified:
            return x509.IPAddress(address)
    except ValueError:
        if _DNS_NAME.fullmatch(host):
            return x509.DNSName(host)
    raise ConfigError(f"{host!r} is no agent's address; write the one hosts use, without a port")


def _authority(directory: Path) -> _Issuer:
    cert_file, key_file = directory / CERT_FILE, directory / KEY_FILE
    if missing := [file for file in (cert_file, key_file) if not file.exists()]:
        if issued := sorted(directory.parent.glob(f"*/{CERT_FILE}")):
            raise ConfigError(
                f"{missing[0]} is missing, and a new authority would not fit {issued[0]}; put the "
                f"authority back, or choose another folder"
            )
        made = _issue("kvlane authority", TRUST_DOMAIN, [], _AUTHORITY_DAYS, None)
        _write(directory, made[0], *made)
    key = key_in(_read_pem(key_file), key_file)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(f"{key_file} is not from `kvlane certs`; choose another folder")
    root = certificates_in(_read_pem(cert_file), cert_file)[0]
    if root.not_valid_after_utc < _now():
        raise ConfigError(f"{cert_file} has expired; make a new authority in another folder")
    return root, key


def _issue(
    name: str, uri: str, addresses: list[x509.GeneralName], days: float, issuer: _Issuer | None
) -> _Issuer:
    """Make an X.509-SVID, or without ``issuer`` an authority. Only one with addresses can serve."""
    key, is_root = ec.generate_private_key(ec.SECP256R1()), issuer is None
    subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, name)])
    signer_name, signer = (issuer[0].subject, issuer[1]) if issuer else (subject, key)
    expires = _now() + timedelta(days=days)
    begins = min(_now(), expires) - _CLOCK_SKEW
    usage = x509.KeyUsage(not is_root, False, False, False, False, is_root, is_root, False, False)
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), *addresses])
    signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    builder = (
        x509.CertificateBuilder(signer_name, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(expires)
        .add_extension(x509.BasicConstraints(is_root, 0 if is_root else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(names, critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(signer_id, critical=False)
    )
    if not is_root:
        serving = [ExtendedKeyUsageOID.SERVER_AUTH] if addresses else []
        purposes = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, *serving])
        builder = builder.add_extension(purposes, critical=False)
    return builder.sign(signer, hashes.SHA256()), key


def _read_pem(path: Path) -> bytes:
    try:
        about = path.stat()
        if not stat.S_ISREG(about.st_mode) or about.st_size > MAX_PEM_FILE_BYTES:
            raise UnreadableFileError(f"it is no file of at most {MAX_PEM_FILE_BYTES >> 20} MiB")
        return read_bytes(path, MAX_PEM_FILE_BYTES)
    except (OSError, UnreadableFileError) as error:
        raise ConfigError(
            f"{path} cannot be read ({cause_of(error)}); a TLS directory has "
            f"{', '.join(FILES)}, as `kvlane certs` writes them"
        ) from None


def _write(
    directory: Path, root: x509.Certificate, leaf: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> None:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    files = {CA_FILE: pem_of(root), KEY_FILE: pem_of(key), CERT_FILE: pem_of(leaf)}
    with suppress(ConfigError):
        if root in certificates_in(_read_pem(directory / CA_FILE), directory / CA_FILE):
            del files[CA_FILE]  # it lists a second authority while the operator changes over
    for name, pem in files.items():
        descriptor, draft = tempfile.mkstemp(dir=directory)  # only its owner can read it
        with os.fdopen(descriptor, "wb") as file:
            file.write(pem)
        Path(draft).replace(directory / name)


def _now() -> datetime:
    return datetime.fromtimestamp(time.time_ns() / 1e9, UTC)

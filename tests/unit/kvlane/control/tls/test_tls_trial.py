"""A TLS directory takes only files with which both TLS stacks shake hands."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

from kvlane.control import tls
from kvlane.control.tls import TlsDirectory, TlsFiles
from kvlane.errors import ConfigError
from tests.support.agent.certificates import (
    AGENT_URI,
    CLIENT,
    SERVER,
    Issued,
    authority,
    contents,
    grpc_connects,
    issue,
    key_usage,
    leaf,
    write_directory,
)

ROOT = authority(name="root")
GOOD = contents([ROOT], leaf(ROOT))
PAST, FUTURE = (-9, -1), (1, 9)
Kind = Callable[[], list[bytes]]


@cache
def rsa_key(bits: int = 2048) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, bits)


def own(*extensions: Any, **how: Any) -> list[bytes]:
    return contents([ROOT], leaf(ROOT, *extensions, **how))


def below(middle: Issued, **how: Any) -> list[bytes]:
    return contents([ROOT], leaf(middle, **how), middle)


def trusting(root: Issued) -> list[bytes]:
    return contents([root], leaf(root))


def renewed_root_behind_the_expired() -> list[bytes]:
    old = authority(name="twice", days=PAST)
    return contents([old, authority(name="twice", key=old.key)], leaf(old))


def namesakes() -> list[bytes]:
    first, second = authority(name="twice", days=(-1, 999)), authority(name="twice")
    return contents([first, second], leaf(second))


def expired_root_above_a_listed_intermediate() -> list[bytes]:
    middle = authority(root := authority(name="old", days=PAST))
    return contents([root, middle], leaf(middle))


def pem_in(files: TlsFiles) -> list[bytes]:
    return [files.authorities, files.chain, files.key]


UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\5\0")
ELSEWHERE = x509.NameConstraints([x509.UniformResourceIdentifier("elsewhere")], None)
SHORT_SALT = padding.PSS(padding.MGF1(hashes.SHA256()), 20)
UNUSABLE: dict[str, tuple[Kind, str]] = {
    "expired": (lambda: own(days=PAST), "cert.pem has expired"),
    "too new": (lambda: own(days=FUTURE), "cert.pem is too new"),
    "expired root": (lambda: trusting(authority(days=PAST)), "ca.pem: the authority .* expired"),
    "root above": (expired_root_above_a_listed_intermediate, "'CN=old' has expired"),
    "expired middle": (lambda: below(authority(ROOT, days=PAST)), "cert.pem: the authority .*expi"),
    "middle too new": (lambda: below(authority(ROOT, days=FUTURE)), "authority .* too new"),
    "middle is no CA": (lambda: below(issue(ROOT)), "invalid CA"),
    "middle may not sign": (lambda: below(authority(ROOT, key_usage("crl_sign"))), "invalid CA"),
    "name constraint": (lambda: below(authority(ROOT, ELSEWHERE)), "subtree"),
    "P-521": (lambda: own(key=ec.generate_private_key(ec.SECP521R1())), "secp521r1"),
    "Ed25519": (lambda: own(key=ed25519.Ed25519PrivateKey.generate()), "no usable key"),
    "RSA-1024": (lambda: own(key=rsa_key(1024)), "EE_KEY_TOO_SMALL"),
    "weak root": (lambda: trusting(authority(key=rsa_key(1024))), "CA_KEY_TOO_SMALL"),
    "critical extension": (lambda: own(UNKNOWN), "critical extension"),
    "other usage": (lambda: own(x509.ExtendedKeyUsage([x509.OID_CODE_SIGNING])), "Auth .*purpose"),
    "no signatures": (lambda: own(key_usage("key_agreement")), "of gRPC"),
    "root on secp256k1": (
        lambda: trusting(authority(key=ec.generate_private_key(ec.SECP256K1()))),
        "of gRPC",
    ),
    "odd PSS": (lambda: below(authority(ROOT, key=rsa_key()), rsa_padding=SHORT_SALT), "of gRPC"),
}
USABLE: dict[str, Kind] = {
    "P-384": lambda: own(key=ec.generate_private_key(ec.SECP384R1())),
    "RSA": lambda: own(key=rsa_key()),
    "intermediate": lambda: below(authority(ROOT)),
    "only the intermediate listed": lambda: trusting(authority(ROOT)),
    "an expired stranger listed": lambda: contents([authority(days=PAST), ROOT], leaf(ROOT)),
    "renewed root": renewed_root_behind_the_expired,
    "two roots of one name": namesakes,
}
both_ends = pytest.mark.parametrize("of_agent", [True, False], ids=["agent", "host"])


@pytest.mark.slow
@both_ends
@pytest.mark.parametrize("kind", UNUSABLE)
def test_unusable_files_stop_a_start_and_replace_nothing(
    tmp_path: Path, kind: str, of_agent: bool, caplog: pytest.LogCaptureFixture
) -> None:
    make, cause = UNUSABLE[kind]
    directory = TlsDirectory(write_directory(tmp_path, GOOD), of_agent=of_agent)
    write_directory(tmp_path, make())
    with pytest.raises(ConfigError, match=cause):
        TlsDirectory(tmp_path, of_agent=of_agent)
    assert pem_in(directory.current()) == pem_in(directory.for_handshake()) == GOOD
    assert caplog.text.count(directory.problem) == 1
    write_directory(tmp_path, renewed := own())
    assert (pem_in(directory.current()), directory.problem) == (renewed, "")


@pytest.mark.slow
@pytest.mark.parametrize("kind", USABLE)
def test_accepted_files_connect_an_agent_and_a_host(tmp_path: Path, kind: str) -> None:
    write_directory(tmp_path, USABLE[kind]())
    member, host = TlsDirectory(tmp_path, of_agent=True, of_member=True), TlsDirectory(tmp_path)
    assert grpc_connects(pem_in(member.files), pem_in(host.files))


@pytest.mark.slow
@both_ends
@pytest.mark.parametrize("issuer", [authority(), authority(name="root"), authority(ROOT)])
def test_a_renewal_needs_a_listed_issuer(tmp_path: Path, issuer: Issued, of_agent: bool) -> None:
    directory = TlsDirectory(write_directory(tmp_path, GOOD), of_agent=of_agent)
    write_directory(tmp_path, contents([ROOT], leaf(issuer)))
    assert pem_in(directory.current()) == GOOD
    assert "add the intermediates to cert.pem, or the authority to ca.pem" in directory.problem


def test_only_a_member_must_list_its_own_issuer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for_hosts = authority()
    host = TlsDirectory(write_directory(tmp_path, contents([ROOT], leaf(for_hosts))))
    assert "unless the other end lists its issuer" in caplog.text
    write_directory(tmp_path, renewed := contents([ROOT], leaf(for_hosts)))
    assert pem_in(host.current()) == renewed
    assert grpc_connects(contents([ROOT, for_hosts], leaf(ROOT)), renewed)
    agent = TlsDirectory(
        write_directory(tmp_path, contents([for_hosts], leaf(ROOT))), of_agent=True
    )
    assert grpc_connects(pem_in(agent.files), renewed)
    with pytest.raises(ConfigError, match=r"not in ca\.pem"):
        TlsDirectory(tmp_path, of_agent=True, of_member=True)


@pytest.mark.parametrize(
    ("usage", "works", "fails"),
    [
        (SERVER, {"of_agent": True}, {"of_agent": True, "of_member": True}),
        (SERVER, {"of_agent": True}, {}),
        (CLIENT, {}, {"of_agent": True}),
    ],
)
def test_each_role_needs_its_usage(tmp_path: Path, usage: Any, works: Any, fails: Any) -> None:
    TlsDirectory(write_directory(tmp_path, own(x509.ExtendedKeyUsage([usage]))), **works)
    with pytest.raises(ConfigError, match="clientAuth" if usage == SERVER else "serverAuth"):
        TlsDirectory(tmp_path, **fails)


def test_lost_addresses_are_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    directory = TlsDirectory(write_directory(tmp_path, GOOD), of_agent=True)
    write_directory(tmp_path, own(x509.SubjectAlternativeName([AGENT_URI])))
    assert directory.current().addresses == ("127.0.0.1",)
    assert "names no address" in directory.problem
    names = x509.SubjectAlternativeName([AGENT_URI, x509.DNSName("*.dpu.example")])
    write_directory(tmp_path, own(names))
    assert directory.current().addresses == ("*.dpu.example",)
    assert "does not name 127.0.0.1" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("leaf_days", "root_days", "told"),
    [
        ((-300, 31), (-999, 999), ""),
        ((-300, 29), (-999, 999), "the certificate expires at"),
        ((-0.02, 0.02), (-999, 999), ""),
        ((-0.04, 0.01), (-999, 999), "the certificate expires at"),
        ((-0.02, 0.02), (-999, 29), "the authority 'CN=root' expires at"),
        ((-1, 365), (-999, 29), "the authority 'CN=root' expires at"),
    ],
)
def test_a_near_end_anywhere_in_the_chain_is_named(
    tmp_path: Path, leaf_days: Any, root_days: Any, told: str, caplog: pytest.LogCaptureFixture
) -> None:
    middle = authority(root := authority(name="root", days=root_days), days=(-1, 999))
    chain = leaf(middle, days=leaf_days), middle
    files = TlsDirectory(write_directory(tmp_path, contents([root], *chain))).files
    assert files.expires == min(each.certificate.not_valid_after_utc for each in (*chain, root))
    assert files.near_end().rsplit(" ", 2)[0] == told
    assert told in caplog.text if told else not caplog.text


def test_an_expired_authority_issues_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = authority(name="old", days=PAST)
    write_directory(tmp_path / "authority", contents([old], old))
    with pytest.raises(ConfigError, match=r"authority/cert\.pem has expired"):
        tls.make_certificates(tmp_path, [], ["ann"])
    TlsDirectory(write_directory(tmp_path, contents([old, ROOT], leaf(ROOT))), of_agent=True)
    assert "'CN=old' has expired" in caplog.text


def test_a_handshake_goes_on_while_a_trial_is_stuck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, released = TlsDirectory(write_directory(tmp_path, GOOD)), threading.Event()
    monkeypatch.setattr(tls, "grpc_refusal", lambda *_: "" if released.wait(60) else "stuck")
    monkeypatch.setattr(tls, "_HANDSHAKE_WAIT_S", 0.01)
    write_directory(tmp_path, renewed := own())
    assert [pem_in(directory.for_handshake()) for _ in range(3)] == [GOOD] * 3
    released.set()
    assert pem_in(directory.current()) == renewed


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda at: at.write_bytes(bytes(2 << 20))])
def test_only_a_small_file_is_read(tmp_path: Path, make: Any) -> None:
    (write_directory(tmp_path, GOOD) / "ca.pem").unlink()
    make(tmp_path / "ca.pem")
    with pytest.raises(ConfigError, match=r"ca\.pem cannot be read .*no file of at most"):
        TlsDirectory(tmp_path)

"""DH-HMAC-CHAP at the controller. Linux judges the arithmetic in ``make interop``."""

import subprocess
from random import Random

import pytest

from dpu_agent.config.nvmeof import DEFAULT_NQN
from dpu_agent.nvmeof import authentication as chap
from dpu_agent.nvmeof import limits, wire
from dpu_agent.nvmeof.authentication import ChapFailure, ChapKey
from dpu_agent.nvmeof.wire import Fabrics, Status
from kvlane.errors import ConfigError
from kvlane_tools.nvme_host.host import HOST_NQN, fabrics
from tests.support.nvmeof import nvme_rig as rig
from tests.support.nvmeof.nvme import chap_key

HOST, OWN = ChapKey.parse(HOST_NQN, chap_key(1, 2)), ChapKey.parse(DEFAULT_NQN, chap_key(2))
EXPONENT = 1234567**9


def negotiation(hashes=b"\3", groups=b"\1", secure=0, protocol=1):
    offer = bytes([protocol, 0, len(hashes), len(groups)]) + hashes.ljust(30, b"\0") + groups
    return chap.NEGOTIATE + bytes([0, 0, 7, 0, secure, 1]) + offer.ljust(64, b"\0")


def reply_to(challenge, key=HOST, own_challenge=b"", public=None):
    _, number, size, hash_id, _, _, sequence = chap.MESSAGE.unpack_from(challenge)
    text, theirs = challenge[16 : 16 + size], int.from_bytes(challenge[16 + size :][:256], "big")
    shared = pow(theirs, EXPONENT, chap.PRIME).to_bytes(256, "big")
    transaction = chap.Transaction(number, chap.HASHES[hash_id], shared)
    response = transaction.response(key, chap.HOST, DEFAULT_NQN, text, sequence)
    public = (public or pow(2, EXPONENT, chap.PRIME)).to_bytes(256, "big")
    head = chap.MESSAGE.pack(chap.REPLY, number, size, bool(own_challenge), 0, 256, 9)
    return transaction, head + response + own_challenge.ljust(size, b"\0") + public


def challenged():
    controller = chap.Authentication(HOST, DEFAULT_NQN, OWN, Random(0).randbytes)
    controller.take(negotiation())
    return controller


def test_the_prime_is_that_of_openssl():
    words = "openssl genpkey -genparam -algorithm DH -pkeyopt group:ffdhe2048 | openssl asn1parse"
    said = subprocess.run(words, shell=True, check=True, capture_output=True, text=True).stdout
    assert f":{chap.PRIME:X}\n" in said


def test_both_ends_prove_their_keys():
    controller = challenged()
    transaction, reply = reply_to(controller.answer, own_challenge=b"c" * 64)
    controller.take(reply)
    proof = transaction.response(OWN, chap.CONTROLLER, HOST_NQN, b"c" * 64, 9)
    assert (controller.answer[16:], controller.has_passed) == (proof, False)
    controller.take(chap.MESSAGE.pack(chap.SUCCESS2, 7, 0, 0, 0, 0, 0))
    assert controller.has_passed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("message", "failure"),
    [
        (lambda c: reply_to(c, HOST._replace(secret=OWN.secret))[1], ChapFailure.WRONG_KEY),
        (lambda c: reply_to(c, own_challenge=c[16:80])[1], ChapFailure.WRONG_KEY),
        (lambda c: reply_to(c, public=1)[1], ChapFailure.INCORRECT_PAYLOAD),
        (lambda c: reply_to(c)[1][:-1], ChapFailure.INCORRECT_PAYLOAD),
        (
            lambda c: chap.MESSAGE.pack(chap.SUCCESS2, 7, 0, 0, 0, 0, 0),
            ChapFailure.INCORRECT_MESSAGE,
        ),
        (lambda c: negotiation(hashes=b"\7"), ChapFailure.HASH_UNUSABLE),
        (lambda c: negotiation(groups=b"\5"), ChapFailure.GROUP_UNUSABLE),
        (lambda c: negotiation(secure=1), ChapFailure.SECURE_CHANNEL_MISMATCH),
        (lambda c: negotiation(protocol=2), ChapFailure.PROTOCOL_UNUSABLE),
        (lambda c: b"", ChapFailure.INCORRECT_PAYLOAD),
    ],
)
def test_a_wrong_message_fails_for_good(message, failure):
    controller = challenged()
    challenge = controller.answer
    for each in message(challenge), reply_to(challenge)[1]:
        controller.take(each)
        assert (controller.failure, controller.has_passed) == (failure, False)
        assert (controller.answer[:2], controller.answer[7]) == (chap.FAILURE1, failure)


def test_a_recorded_reply_does_not_pass_again():
    controller = challenged()
    controller.take(reply := reply_to(controller.answer)[1])
    assert controller.has_passed
    controller.take(negotiation())
    controller.take(reply)
    assert not controller.has_passed


def authenticate(queue):
    def talk(message):
        queue.run(fabrics(Fabrics.AUTHENTICATION_SEND, wire.CHAP_PROTOCOL, len(message)), message)
        receive = fabrics(Fabrics.AUTHENTICATION_RECEIVE, wire.CHAP_PROTOCOL, 4096)
        return queue.run(receive, nbytes=4096)[2]

    assert talk(reply_to(talk(negotiation()))[1]).startswith(chap.SUCCESS1)


def test_each_queue_must_authenticate_in_time():
    admin, io = rig.Wire(subsystem := rig.subsystem_of(keys={HOST_NQN: HOST})), rig.Wire(subsystem)
    assert admin.run(*rig.connect(host="nqn.other"))[0] == Status.INVALID_HOST
    assert admin.run(*rig.connect())[:2] == (0, 1 | wire.NEEDS_AUTHENTICATION)
    assert admin.run(rig.ENABLE)[0] == Status.AUTHENTICATION_REQUIRED
    authenticate(admin)
    assert (admin.run(rig.ENABLE)[0], io.run(*rig.connect(1, 1))[0]) == (0, 0)
    assert io.run(wire.NvmeCommand(wire.Kv.FLUSH, nsid=1))[0] == Status.AUTHENTICATION_REQUIRED
    subsystem.now += limits.SETUP_NS + 1
    for each in admin, io:
        each.tick()
    assert (admin.is_closed, io.is_closed) == (False, True)


@pytest.mark.parametrize(
    "line",
    [
        chap_key(1),
        f"host {chap_key(1)}",
        f"nqn.b {chap_key(1)[:-3]}A=:",
        f"nqn.b {chap_key(1, 4)}",
        f"nqn.a {chap_key(1)}",
        "nqn.b DHHC-1:00:A:",
    ],
)
def test_a_bad_line_of_keys_is_named_without_its_key(line):
    with pytest.raises(ConfigError, match="keys, line 3: ") as error:
        chap.parse_keys(f"# hosts\r\nnqn.a\t{chap_key(0)} # the first\r\n{line}", "keys")
    assert chap_key(1)[10:20] not in str(error.value)

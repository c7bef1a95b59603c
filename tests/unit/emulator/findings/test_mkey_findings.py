"""Each refusal of an mkey is one finding, whichever way the request takes."""

from random import Random

import pytest

from emulator.engines.state import Refusal, Setter
from emulator.findings import mkeys
from emulator.findings.reasons import KINDS
from emulator.findings.watch import DeviceWatch
from emulator.injection.injector import Injector
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.roce.mkey_model import Cipher, MkeyModel
from tests.support.roce.mkey_pair import KEY, EnginePair, Mkey
from tests.support.roce.roce_work import part, post_receive, receive, towards, work

USES = {
    "source": (WrOpcode.RDMA_WRITE, True),
    "target of a READ": (WrOpcode.RDMA_READ, True),
    "receive": (WrOpcode.SEND, False),
    "peer's WRITE": (WrOpcode.RDMA_WRITE, False),
    "peer's READ": (WrOpcode.RDMA_READ, False),
}
MISTAKES = {
    "no layout": ({"setters": Setter.ACCESS}, 512, "mkey_settings", "has no layout"),
    "no crypto": ({"setters": Setter.ACCESS | Setter.LAYOUT}, 512, "mkey_crypto", "no settings"),
    "lost key": ({"dek": 7}, 512, "mkey_crypto", "DEK is destroyed"),
    "range": ({}, 8192, "mkey_range", "leaves its 4096 bytes"),
    "length": ({}, 2047, "mkey_range", "with units of 512 bytes"),
    "entry": ({"repeats": 2}, 8192, "local_range", "entry 0 of 8192 bytes ends 4096 bytes behind"),
}


class Watched(EnginePair):
    def __init__(self, **changes):
        super().__init__()
        self.watch = DeviceWatch()
        for name, port in ("a", self.a), ("b", self.b):
            self.watch.add(name, port.engine, Injector(None, name, Random(0)))
        self.key = Mkey.over(self.a, MkeyModel(Cipher(KEY)), bytes(4096))
        self.finish(self.a, self.key.configuration(**changes))

    def require(self, kind, words):
        (finding,) = self.watch.findings.as_mapping()["findings"]
        assert finding["kind"] == kind
        assert f"{self.key.key:#x}" in finding["first"]
        assert words in finding["first"]


def test_each_refusal_has_words_and_a_known_kind():
    assert {*mkeys._REASONS, Refusal.NONE} == set(Refusal)
    assert {kind for kind, _, _ in mkeys._REASONS.values()} <= set(KINDS)


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_refused_request_names_the_mkey_and_the_cause(use, mistake):
    (opcode, is_local), (changes, nbytes, kind, words) = USES[use], MISTAKES[mistake]
    pair = Watched(**changes)
    inside, plain = pair.key.part(0, nbytes), pair.b.region(nbytes)
    if opcode == WrOpcode.SEND:
        post_receive(pair.a, receive([inside]))
    if is_local:
        pair.finish(pair.a, work(opcode, [inside], **towards(plain)))
    else:
        pair.finish(pair.b, work(opcode, [part(plain)], **pair.key.at()))
    pair.require(kind, words)


@pytest.mark.parametrize(
    ("mistake", "kind", "words"),
    [
        ("deregistered", "local_key", "has the unknown lkey"),
        ("unmapped", "stale_region", "was unmapped"),
        ("read-only", "local_access", "needs IBV_ACCESS_LOCAL_WRITE"),
        ("nested", "mkey_settings", "entry 0 names another mkey"),
        ("within a unit", "mkey_range", "at 0x10 uses mkey"),
    ],
)
def test_each_fault_of_an_entry_has_its_own_cause(mistake, kind, words):
    pair = Watched()
    regions, region = pair.a.engine.regions, pair.key.entries[0].region
    if mistake == "deregistered":
        regions.deregister(region.key)
    elif mistake == "unmapped":
        regions.mark_unmapped(region.key, 0, 4096)
    elif mistake == "read-only":
        regions.change(region.key, access=0)
    elif mistake == "nested":
        region.key = pair.key.key
        pair.finish(pair.a, pair.key.configuration())
    target = pair.key.at(16 if mistake == "within a unit" else 0)
    pair.finish(pair.b, work(WrOpcode.RDMA_WRITE, [part(pair.b.region(512))], **target))
    pair.require(kind, words)


def test_a_refused_configuration_is_explained():
    Watched(signature=[1, 1], block_bytes=[512, 512]).require("mkey_settings", "both domains")


def test_the_configuration_of_a_destroyed_mkey_is_explained():
    pair = Watched()
    pair.a.engines.destroy_mkey(pair.key.key)
    pair.finish(pair.a, pair.key.configuration())
    pair.require("mkey_settings", "no mkey any more")


def test_a_forbidden_invalidation_is_explained():
    pair = Watched()
    post_receive(pair.a, receive())
    pair.finish(pair.b, work(WrOpcode.SEND_WITH_INV, imm=pair.key.key))
    pair.require("mkey_settings", "REMOTE_INVALIDATE")

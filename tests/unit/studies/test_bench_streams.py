"""The peers' clients: bytes arrive however the stream is cut, and a wrong reply is an error."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.studies.peers.bare_socket import BareClient, answer
from tests.studies.peers.children.socket_child import DividedCalls
from tests.studies.peers.children.workloads import Workloads
from tests.studies.peers.memcached import MemcachedClient
from tests.studies.peers.redis import RespClient
from tests.studies.peers.streams import Stream

BLOCK = st.binary(min_size=12, max_size=12)
CUTS = st.lists(st.integers(1, 40), min_size=1, max_size=8)
FLAGS = st.lists(st.booleans(), min_size=1, max_size=10)


class Script:
    """A socket that moves bytes in pieces of the given lengths, and ends after its text."""

    family = socket.AF_UNIX

    def __init__(self, text, cuts=(4,)):
        self.text, self.sent, self.receives, self._cuts = text, b"", 0, cuts

    def setsockopt(self, *_):
        pass

    def sendmsg(self, parts):
        self.sent += (piece := b"".join(parts)[: self._cuts[len(self.sent) % len(self._cuts)]])
        return len(piece)

    def sendall(self, text):
        self.sent += text

    def recv(self, nbytes, _flags):
        found = bytearray(nbytes)
        return bytes(found[: self.recvmsg_into([found])[0]])

    def recvmsg_into(self, parts, *_):
        left = cut = self._cuts[self.receives % len(self._cuts)]
        self.receives += 1
        for part in map(memoryview, parts):
            count = min(len(part), left, len(self.text))
            part[:count], self.text = self.text[:count], self.text[count:]
            left -= count
        return (cut - left,)


class Dictionary(dict):
    def retrieve(self, keys, into):
        for key, buffer in zip(keys, into, strict=True):
            buffer[:] = self[key]
        return into

    def store(self, keys, blocks):
        self.update(zip(keys, map(bytes, blocks), strict=True))


def keys_of(blocks):
    return [b"%d" % number for number in range(len(blocks))]


def workloads_of(client):
    workloads = Workloads()
    workloads._block_client = client
    workloads.fill(5, 1024, 0)
    workloads.repeat("store", 1e-9)
    return workloads


@given(st.lists(BLOCK | st.none(), min_size=1, max_size=5), CUTS, FLAGS, st.integers(0, 3))
def test_resp_replies_are_read_however_the_stream_is_cut(blocks, cuts, flags, gets_ahead):
    text = b"".join(b"$12\r\n%b\r\n" % block if block else b"$-1\r\n" for block in blocks)
    script = Script(text + b"".join(b":%d\r\n" % flag for flag in flags), cuts)
    client = RespClient(Stream(script), gets_ahead=gets_ahead)
    came = client.retrieve(keys_of(blocks), [*np.zeros((len(blocks), 12), np.uint8)])
    assert [*map(bytes, came)] == blocks[: [*blocks, None].index(None)]
    assert script.sent == b"".join(b"*2\r\n$3\r\nGET\r\n$1\r\n%b\r\n" % k for k in keys_of(blocks))
    assert client.exist(keys_of(flags)) == bytes(flags)


@given(st.lists(BLOCK, min_size=1, max_size=5), CUTS, FLAGS)
def test_memcached_replies_are_read_however_the_stream_is_cut(blocks, cuts, flags):
    values = b"".join(b"VALUE 3%d 0 12\r\n%b\r\n" % each for each in enumerate(blocks))
    hits = b"".join(b"HD\r\n" if flag else b"EN\r\n" for flag in flags)
    client = MemcachedClient(Stream(Script(b"MN\r\n" + values + b"END\r\n" + hits, cuts)))
    client.store(keys_of(blocks), blocks)
    came = client.retrieve(keys_of(blocks), [*np.zeros((len(blocks), 12), np.uint8)])
    assert [*map(bytes, came)] == blocks
    assert client.exist(keys_of(flags)) == bytes(flags)


def test_a_block_takes_one_system_call():
    script = Script(b"$12\r\n123456789012\r\n" * 10, [1000])
    RespClient(Stream(script)).retrieve([b"k"] * 10, [*np.zeros((10, 12), np.uint8)])
    assert script.receives == 1 + 10


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (RespClient, b"-ERR no\r\n"),
        (RespClient, b"$13\r\n1234567890123\r\n"),
        (RespClient, b"$12\r\n123"),
        (RespClient, b"$12\r\n123456789012xx"),
        (MemcachedClient, b"END\r\n"),
        (MemcachedClient, b"VALUE 6b 0 11\r\n12345678901\r\nEND\r\n"),
        (MemcachedClient, b"VALUE 6b 0 12\r\n123456789012xxEND\r\n"),
    ],
)
def test_an_unexpected_reply_is_an_error(kind, text):
    with pytest.raises(ConnectionError):
        kind(Stream(Script(text))).retrieve([b"k"], [bytearray(12)])


def test_the_bare_socket_returns_the_blocks_of_a_call_after_its_ring_has_wrapped():
    near, far = socket.socketpair()
    with ThreadPoolExecutor() as threads, far, near:
        threads.submit(answer, Stream(far), memoryview(bytearray(10)))
        client = BareClient(Stream(near), 10)
        for key in b"a", b"b", b"c":
            client.store([key], [key * 3, b"!"])
        assert client.retrieve([b"b"], [bytearray(4)]) == [b"bbb!"]
        assert client.retrieve([b"c"], [bytearray(4)]) == [b"ccc!"]


def test_divided_calls_move_each_block_once():
    stores = [Dictionary() for _ in range(4)]
    workloads_of(DividedCalls(stores)).repeat("retrieve", 1e-9)
    assert [len(store) // len(stores[-1]) for store in stores] == [2, 1, 1, 1]


def test_a_retrieve_that_moves_nothing_ends_the_turn():
    workloads = workloads_of(store := Dictionary())
    workloads.repeat("retrieve", 1e-9)
    store.retrieve = lambda _keys, into: into
    with pytest.raises(RuntimeError, match="wrong bytes"):
        workloads.repeat("retrieve", 1e-9)

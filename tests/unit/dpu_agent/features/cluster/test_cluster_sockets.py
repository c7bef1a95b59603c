"""Held: a seed's name leads to another member where it has one."""

import asyncio

import pytest

from dpu_agent.features.cluster.sockets import resolve


@pytest.mark.parametrize(
    ("hosts", "chosen"), [(["127.0.0.1"], "127.0.0.1"), (["127.0.0.1", "127.0.0.2"], "127.0.0.2")]
)
def test_a_name_gives_the_own_address_only_if_it_has_no_other(hosts, chosen, monkeypatch):
    found = [(0, 0, 0, "", (host, 7)) for host in hosts]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: found)
    assert {asyncio.run(resolve("seeds:7", "127.0.0.1:7")) for _ in range(20)} == {(chosen, 7)}

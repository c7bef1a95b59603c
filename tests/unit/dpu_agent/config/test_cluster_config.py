"""Held: the section cluster is read as people write it, and mistakes are named."""

from __future__ import annotations

import socket

import pytest

from dpu_agent.cluster.transport.sockets import bind
from dpu_agent.config.cluster import ClusterConfig
from kvlane.base.settings.config import load_text, render
from kvlane.errors import ConfigError

MEMBER = "listen: 127.0.0.1:0\nkey_file: keys\n"


@pytest.mark.parametrize(
    "seeds", ["[a:1, b:2]", "\n- a:1\n- b:2", "a:1,b:2", "a:1, b:2", "a:1 b:2"]
)
def test_seeds_are_a_list_or_a_text(seeds: str) -> None:
    config = load_text(ClusterConfig, f"{MEMBER}seeds: {seeds}", "file")
    assert config.seeds == ("a:1", "b:2")
    assert load_text(ClusterConfig, render(config), "shown") == config


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("seeds: a:1", "listen is empty"),
        ("listen: a:1", "kvlane cluster keygen"),
        ("listen: 0.0.0.0:1\nkey_file: keys", "advertise"),
        (f"{MEMBER}seeds: [a]", "host:port"),
        (f"{MEMBER}seeds: 7", "expected text"),
        (f"{MEMBER}name: {'z' * 300}", "shorten"),
        ("shared: {quotas: {a: {share: 0.6}, b: {share: 0.6}}}", "lower them"),
    ],
)
def test_a_mistake_names_its_remedy(text: str, remedy: str) -> None:
    with pytest.raises(ConfigError, match=remedy):
        load_text(ClusterConfig, text, "file")


def test_a_port_that_is_taken_is_named() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        listen = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(ConfigError, match=listen):
            bind(ClusterConfig(listen=listen))

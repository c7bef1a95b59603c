"""The setting ``directory_replicas`` also works under its former name, ``replicas``."""

import pickle
import zlib
from dataclasses import replace

import pytest

from dpu_agent.cluster.settings import SharedSettings
from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_mapping, named_values
from kvlane.errors import ConfigError
from kvlane_tools.command_line.overrides import add_settings

NAMES = "replicas", "directory_replicas"


def from_file(*overrides, **named):
    mapping = {"cluster": {"shared": named}}
    add_settings(mapping, [f"cluster.shared.{each}" for each in overrides])
    return load_mapping(AgentConfig, mapping).cluster.shared


def from_options(**named):
    return from_file(*(f"{name}={value}" for name, value in named.items()))


def from_etcd(**named):
    return replace(SharedSettings(), **named_values(SharedSettings, str(named), "/key"))


@pytest.mark.parametrize("source", [SharedSettings, from_file, from_options, from_etcd])
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("others", [{}, {"copies": 1}, {"copies": 2}])
def test_both_names_work_and_only_the_former_warns_without_copies(source, name, others, caplog):
    settings = source(**{name: 3}, **others)
    assert settings == SharedSettings(3, **others) == pickle.loads(pickle.dumps(settings))
    assert settings.replicas == settings.directory_replicas == 3
    assert caplog.text.count("protects no block") == (name == "replicas" and not others)


@pytest.mark.parametrize("earlier", [NAMES[:1], NAMES[1:], NAMES])
@pytest.mark.parametrize("later", NAMES)
def test_either_name_overrides_the_other(earlier, later):
    named = dict.fromkeys(earlier, 3)
    assert from_file(f"{later}=4", **named) == SharedSettings(4)
    assert replace(SharedSettings(**named), **{later: 4}) == SharedSettings(4)


@pytest.mark.parametrize("name", NAMES)
def test_the_range_holds_for_both_names(name):
    with pytest.raises(ConfigError, match="replicas: 9 is out of range"):
        from_file(**{name: 9})


def test_the_checksum_stays_where_members_of_earlier_releases_compare_it():
    sums = SharedSettings(directory_replicas=3).sums()
    assert sums[:2] == [zlib.crc32(b"3"), zlib.crc32(b"16")]

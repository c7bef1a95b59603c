"""Documents in etcd may have ``directory_replicas`` under its former name, ``replicas``."""

import json
import zlib

import pytest

from dpu_agent.cluster.protocol.settings import Quota, SharedSettings, named_settings
from kvlane.base.settings.config import load_text
from kvlane.errors import ConfigError

NAMES = "replicas", "directory_replicas"


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("others", [{}, {"copies": 1}, {"copies": 2}])
def test_both_names_work_and_only_the_former_warns_without_copies(name, count, others, caplog):
    named = named_settings(json.dumps({name: count, **others}), "/key")
    assert named == {"directory_replicas": count, **others}
    assert caplog.text.count("protects no block") == (name == "replicas" and not others)


@pytest.mark.parametrize("name", NAMES)
def test_the_range_holds_for_both_names(name):
    with pytest.raises(ConfigError, match="replicas: 9 is out of range"):
        named_settings(f"{name}: 9", "/key")


def test_the_checksum_stays_where_members_of_earlier_releases_compare_it():
    sums = SharedSettings(directory_replicas=3).sums()
    assert sums[:2] == [zlib.crc32(b"3"), zlib.crc32(b"16")]


def test_the_status_has_the_settings_as_a_file_has_them():
    settings = SharedSettings(3, quotas={"a": Quota(0.5)})
    written = settings.as_written()
    assert (written["handover_bytes_per_s"], written["copies"]) == ("256MiB", 1)
    assert load_text(SharedSettings, json.dumps(written), "status") == settings

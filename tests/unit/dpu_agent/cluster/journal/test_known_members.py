"""The file of members opens in all of its versions."""

from dpu_agent.cluster.journal.known_members import EtcdSettings, KnownMembers
from dpu_agent.cluster.protocol.membership.roster import Roster
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_mapping
from kvlane.cluster.v1.gossip_pb2 import Member

VERSION_1 = '{"format": 1, "serial": 3, "members": [["127.0.0.1:40313", 7, 9]]}'
VERSION_2 = (
    '{"format": 2, "serial": 4, "members": [["127.0.0.1:40313", 7, 9]], '
    '"etcd": [5, "copies: 2", 2], "counted": ["127.0.0.1:40313"]}'
)


async def test_a_file_of_version_2_keeps_members_and_settings(tmp_path):
    (tmp_path / "members.json").write_text(VERSION_2)
    known = KnownMembers(load_mapping(AgentConfig, {"state": {"directory": str(tmp_path)}}))
    assert (len(known.rumors), known.counted) == (1, ["127.0.0.1:40313"])
    assert known.etcd == EtcdSettings(5, "copies: 2", 2)


async def test_a_file_of_version_1_keeps_its_members_and_gains_the_settings(tmp_path):
    (tmp_path / "members.json").write_text(VERSION_1)
    config = load_mapping(AgentConfig, {"state": {"directory": str(tmp_path)}})
    known = KnownMembers(config)
    roster = Roster(Member(address="127.0.0.1:1", boot=1), TIMINGS["lan"])
    roster.hear(known.rumors, 0)
    assert (roster.away(), known.etcd) == (["127.0.0.1:40313"], EtcdSettings())
    known.etcd = EtcdSettings(5, "{key_epoch: 2}", 2)
    await known.save(roster)
    again = KnownMembers(config)
    assert (again.rumors, again.etcd) == (known.rumors, known.etcd)

"""``AdminClient`` against a real agent, and the errors that all blocking clients share."""

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from host_driver import AdminClient, ConversationClient
from host_driver.cluster import ClusterClient
from kvlane.control.v1.durability_pb2 import GetStorageResponse
from kvlane.errors import AgentUnreachableError, ConfigError, VersionMismatchError
from tests.support.backup import backups

CALLS = {
    "storage": (lambda target: AdminClient(target).storage(), VersionMismatchError, "too old"),
    "task": (lambda target: AdminClient(target).rebuild(), VersionMismatchError, "too old"),
    "cluster": (lambda target: ClusterClient(target).view(), ConfigError, "in no cluster"),
    "conversations": (
        lambda target: ConversationClient(target).find(),
        VersionMismatchError,
        "keeps no conversations",
    ),
}


@pytest.mark.slow
def test_a_program_makes_checks_restores_and_prunes_backups(tmp_path):
    options = *backups.disks(tmp_path / "disks", 3, 1), backups.target_in(tmp_path / "target")
    with backups.running(*options) as agent:
        admin, numbers, told = AdminClient(agent.control), list(range(20)), []
        backups.store(agent, numbers)
        first = admin.create_backup(on_progress=lambda *progress: told.append(progress))
        assert (first.is_flawed, first.figures["blocks"]) == (False, 20)
        assert told[-1][0] == told[-1][1] > 0
        backups.delete(agent, numbers)
        second = admin.create_backup()
        assert [each.id for each in admin.list_backups()] == [first.backup, second.backup]
        assert not admin.verify_backup(first.backup).is_flawed
        assert not admin.restore_backup(first.backup).is_flawed
        assert backups.found(agent, numbers) == numbers
        admin.prune_backups(remove=second.backup)
        assert [each.id for each in admin.list_backups()] == [first.backup]
        assert not admin.scrub(bytes_per_s=0).is_flawed
        assert [each.state for each in admin.storage().directories] == ["sound"] * 3


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("prune_backups", {"keep": 0}),
        ("prune_backups", {"remove": ""}),
        ("restore_backup", {"tenant": ""}),
        ("create_backup", {"bytes_per_s": -1}),
        ("verify_backup", {"backup": 7}),
    ],
)
def test_a_wrong_argument_is_refused_before_any_call(method, arguments, address):
    with pytest.raises(ConfigError):
        getattr(AdminClient(address), method)(**arguments)


@pytest.mark.parametrize("name", CALLS)
def test_an_absent_agent_is_unreachable(name, address):
    with pytest.raises(AgentUnreachableError, match=address):
        CALLS[name][0](address)


@pytest.mark.parametrize("name", CALLS)
def test_an_agent_without_the_service_says_what_it_lacks(name):
    call, error, text = CALLS[name]
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with pytest.raises(error, match=text):
                call(f"127.0.0.1:{port}")
        finally:
            server.stop(0).wait()


@pytest.mark.parametrize(("given", "rate"), [(None, 3 * 256 << 20), (0, 0), (5, 5)])
def test_the_usual_rate_of_a_scrub_grows_with_the_directories(monkeypatch, given, rate):
    admin, storage = AdminClient("127.0.0.1:1"), GetStorageResponse(directories=[{}] * 3)
    monkeypatch.setattr(admin, "storage", lambda: storage)
    monkeypatch.setattr(admin, "_run", lambda *_, bytes_per_s: bytes_per_s)
    assert admin.scrub(bytes_per_s=given) == rate

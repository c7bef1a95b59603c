"""Only a clear costs an engine its blocks, and no block that may have been cleared is saved."""

from contextlib import ExitStack, closing

import pytest

from host_driver import AdminClient
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from kvlane.control.tls import make_certificates
from tests.support.agent.replays import kvlane
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks, running, target_in
from tests.support.cluster import clusters
from tests.support.engines.relayed_engine import CLEARED, DOUBTFUL, KEPT, RelayedEngine
from tests.support.ports import held_address
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def start():
    """Starts an engine at an agent, or without one."""
    with ExitStack() as stack:
        yield lambda *where: stack.enter_context(closing(RelayedEngine(*where)))


def stop(agent, ending):
    getattr(agent.process, ending)()
    agent.process.wait()


def options_for(folder, place):
    if place.startswith("ssd"):
        return disks(folder / place)
    return [f"--set=state.directory={folder / place}"] if place else []


def at_home(address, home):
    """An agent with the default settings, of a user who has this state folder."""
    environment = {"XDG_STATE_HOME": str(home)}
    return AgentProcess("--capacity=8MiB", f"--listen={address}", environment=environment)


@pytest.mark.parametrize("is_cleared", [False, True], ids=["no clear", "clear"])
@pytest.mark.parametrize(("place", "ending"), [("state", "kill"), ("ssd", "terminate")])
def test_a_lasting_record_tells_an_engine_what_it_has_missed(
    start, tmp_path, place, ending, is_cleared
):
    options = options_for(tmp_path, place)
    with running(*options) as agent:
        AdminClient(agent.control).clear()
        engine = start(agent)
        stop(agent, ending)
    with running(*options) as agent:
        if is_cleared:
            AdminClient(agent.control).clear()
        stop(agent, ending)
    with running(*options) as agent:
        assert engine.fate_at(agent) == (CLEARED if is_cleared else KEPT)
        assert engine.fate_at(agent) == KEPT


@pytest.mark.parametrize(
    ("places", "ending"),
    [
        pytest.param(("", "", ""), "kill", id="crashes"),
        pytest.param(("ssd-a", "ssd-a", "ssd-b"), "terminate", id="lost files after a stop"),
        pytest.param(("ssd-a", "ssd-a", "ssd-b"), "kill", id="lost files"),
        pytest.param(("", "", "state"), "kill", id="first state folder"),
    ],
)
def test_a_forgotten_clear_leaves_an_engine_in_doubt(start, tmp_path, places, ending):
    first, unreached, last = (options_for(tmp_path, each) for each in places)
    with running(*first) as agent:
        engine = start(agent)
        stop(agent, ending)
    with running(*unreached) as agent:
        AdminClient(agent.control).clear()
        stop(agent, ending)
    with running(*last) as agent:
        assert engine.fate_at(agent) == DOUBTFUL
        assert engine.fate_at(agent) == KEPT


@pytest.mark.parametrize("place", ["", "state"])
def test_a_new_pod_costs_an_engine_nothing(start, tmp_path, place):
    with running(*options_for(tmp_path / "old", place)) as agent:
        engine = start(agent)
        stop(agent, "terminate")
    with running(*options_for(tmp_path / "new", place)) as agent:
        assert engine.fate_at(agent) == KEPT
        engine.cut_off()  # the former agent's word does not hold for this one
        AdminClient(agent.control).clear()
    with running() as agent:
        assert engine.fate_at(agent) == DOUBTFUL


def test_a_drain_before_a_stop_may_hide_a_clear(start):
    with running() as agent:
        engine = start(agent)
        with closing(ControlClient(agent.control)) as control:
            control.drain()
        wait_until(lambda: not any(link.is_up for link in engine.links))
        engine.cut_off()
        AdminClient(agent.control).clear()
        stop(agent, "terminate")
    with running() as agent:
        assert engine.fate_at(agent) == DOUBTFUL


def test_an_agent_with_backups_may_leave_blocks_to_a_later_clear(start, tmp_path):
    with running(target_in(tmp_path)) as agent:
        engine = start(agent)
        stop(agent, "terminate")
    with running() as agent:
        assert engine.fate_at(agent) == DOUBTFUL


def test_the_default_agents_of_one_user_keep_their_records_apart(start, tmp_path, address):
    with at_home(address, tmp_path) as agent:
        engine = start(agent)
    with held_address() as elsewhere, at_home(elsewhere, tmp_path) as other:
        AdminClient(other.control).clear()
    with at_home(address, tmp_path) as agent:
        assert engine.fate_at(agent) == KEPT
        engine.cut_off()
        AdminClient(agent.control).clear()
    with at_home(address, tmp_path) as agent:
        assert engine.fate_at(agent) == CLEARED


def test_an_agent_serves_and_clears_without_a_writable_state_folder(start, tmp_path, address):
    (home := tmp_path / "file").touch()
    with at_home(address, home) as agent:
        engine = start(agent)
        engine.cut_off()
        kvlane("clear", agent.control, "--yes")
    with at_home(address, home) as agent:
        assert engine.fate_at(agent) == DOUBTFUL


def test_a_damaged_record_leaves_an_engine_in_doubt(start, tmp_path):
    with running(*options_for(tmp_path, "state")) as agent:
        engine = start(agent)
        stop(agent, "kill")
    next(tmp_path.rglob("generations.json")).write_text("")
    with running(*options_for(tmp_path, "state")) as agent:
        assert engine.fate_at(agent) == DOUBTFUL
        assert "sessions_in_doubt 2" in " ".join(kvlane("status", agent.control).stdout.split())


def test_an_engine_with_tls_follows_a_clear_over_a_restart(start, tmp_path):
    make_certificates(tmp_path, ["127.0.0.1"], ["host"], operator_names=["root"])
    options = f"--set=security.tls_directory={tmp_path / 'agent'}", *options_for(tmp_path, "state")
    with running(*options) as agent:
        engine = start(agent, tmp_path / "host")
        engine.cut_off()
        kvlane("clear", agent.control, "--yes", "--tls-directory", tmp_path / "root")
    with running(*options) as agent:
        assert engine.fate_at(agent) == CLEARED


def test_a_late_first_agent_tells_only_of_clears_since_the_engines_start(start, tmp_path):
    with running(*options_for(tmp_path, "state")) as agent:
        earlier = start(None)
        AdminClient(agent.control).clear()
    with running(*options_for(tmp_path, "state")) as agent:
        later = start(None)
        assert (earlier.fate_at(agent), later.fate_at(agent)) == (CLEARED, KEPT)
    waiting = start(None)
    with running() as agent:
        assert waiting.fate_at(agent) == KEPT
        assert "sessions_in_doubt" not in kvlane("status", agent.control).stdout


@pytest.mark.parametrize("is_cleared", [False, True], ids=["no clear", "clear"])
@pytest.mark.parametrize("has_files", [False, True], ids=["memory", "files"])
def test_a_node_that_has_joined_since_knows_the_clusters_clears(
    start, tmp_path, has_files, is_cleared
):
    with clusters.cluster_of(0) as cluster:
        first = cluster.add(*clusters.files_in(tmp_path / "a") if has_files else ())
        cluster.settle()
        AdminClient(first.control).clear()
        engine = start(first)
        engine.cut_off()
        if is_cleared:
            kvlane("clear", first.control, "--yes")
        joined = cluster.add(*clusters.files_in(tmp_path / "b") if has_files else ())
        cluster.settle()
        wait_until(lambda: have_one_record(joined))
        first.kill()  # else the engine would hear of the clear there
        assert engine.fate_at(joined) == (CLEARED if is_cleared else KEPT)


def have_one_record(agent):
    return len({each.clears_digest for each in ClusterClient(agent.control).view().members}) == 1


def test_the_engines_of_a_node_that_was_apart_learn_of_a_clear(start):
    with clusters.cluster_of(1) as cluster:
        (first,) = cluster.agents
        apart = cluster.add("--set=cluster.seeds=[]")
        engine = start(apart)
        AdminClient(first.control).clear()
        ClusterClient(apart.control).join([first.address])
        wait_until(lambda: all(link.generations.present.cleared for link in engine.links))


def test_moves_between_running_agents_cost_an_engine_nothing(start):
    with running() as older, running() as newer:
        engine = start(newer)
        assert [engine.fate_at(each) for each in (older, newer, older)] == [KEPT] * 3


def test_a_rank_follows_a_clear_whose_number_is_below_another_ranks(start):
    ahead = 1 << 60
    with running() as agent:
        engine = start(agent)
        assert all(engine.saves(ahead))
        AdminClient(agent.control).clear()
        engine.move_to(agent)
        assert not any(engine.saves(ahead))
        assert all(engine.saves(engine.links[0].generation))


def test_a_connected_engine_knows_of_a_clear_when_it_ends(start):
    with running() as agent:
        engine = start(agent)
        AdminClient(agent.control).clear()
    wait_until(lambda: all(link.generation for link in engine.links))

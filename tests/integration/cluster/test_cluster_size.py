"""The recommended size falls when a member leaves, and not when one is down."""

import pytest

from tests.support.cluster.clusters import cluster_of, command, files_in


def stop(agent):
    agent.process.terminate()
    assert agent.process.wait() == 0


def recommended(cluster):
    cluster.settle()
    return max(agent.figures()["recommended_members"] for agent in cluster.running())


@pytest.mark.slow
@pytest.mark.parametrize("has_files", [True, False])
def test_only_leave_and_forget_lower_the_recommended_size(tmp_path, has_files):
    options = [files_in(tmp_path / name) if has_files else () for name in "abcd"]
    with cluster_of(0, "--set=cluster.network=local") as cluster:
        restarting, leaving, lost, staying = cluster.add_together(options)
        assert recommended(cluster) == 4
        stop(restarting)
        assert recommended(cluster) == 4
        cluster.add(*options[0])
        assert recommended(cluster) == 4
        command(leaving, "leave")
        assert recommended(cluster) == 3
        stop(leaving)
        lost.kill()
        assert recommended(cluster) == 3
        command(staying, "forget", lost.address)
        cluster.wait_for(lambda rows: {each["recommended_members"] for each in rows} == {2})


@pytest.mark.slow
def test_the_first_member_after_a_stop_of_all_recommends_the_former_size(tmp_path):
    options = [files_in(tmp_path / name) for name in "abc"]
    with cluster_of(0) as cluster:
        agents = cluster.add_together(options)
        assert recommended(cluster) == 3
        for agent in agents:
            stop(agent)
        assert cluster.add(*options[-1]).figures()["recommended_members"] == 3

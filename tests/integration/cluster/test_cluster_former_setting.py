"""A member takes ``directory_replicas`` under its former name, and reports it under both."""

from tests.support.backup.backups import run
from tests.support.cluster.clusters import cluster_of


def test_the_status_has_both_names_of_the_directory_s_replicas():
    with cluster_of(1, "--set=cluster.shared.replicas=3") as cluster:
        settings = run(cluster.agents[0], "cluster status")["settings"]
    assert (settings["directory_replicas"], settings["replicas"], settings["copies"]) == (3, 3, 1)

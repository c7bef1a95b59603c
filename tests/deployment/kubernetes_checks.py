"""The manual's recipes serve a host on a real Kubernetes, and no routine step loses its blocks.

Run this file in ``scripts/kubernetes``. With KUBE_MOUNTS, a stand-in takes the image's place.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvlane.kernels.jit import folder
from tests.deployment import images
from tests.deployment.kubernetes import NODES, Host, User, engine_pod, hosting, printed
from tests.deployment.tools import tool

_REFERENCE = "reference/deployment.md"
_MEMBERS = {"target": "cluster://kvlane-members:50057", "without": ("shared",)}
_ROLLED = "kubectl rollout status statefulset/kvlane-agent --timeout=400s"
_UPGRADE = "helm upgrade kvlane deploy/helm/kvlane --wait --reuse-values"
_LOCAL = """{apiVersion: storage.k8s.io/v1, kind: StorageClass,
 provisioner: kubernetes.io/no-provisioner,
 metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}},
 volumeBindingMode: WaitForFirstConsumer}"""
_KEDA = """{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
 metadata: {name: scaledobjects.keda.sh}, spec: {group: keda.sh, scope: Namespaced,
  names: {plural: scaledobjects, kind: ScaledObject},
  versions: [{name: v1alpha1, served: true, storage: true,
   schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}"""
"""KEDA's image cannot be had here, so the tests scale in its place."""
_MLOCK = "import ctypes as c; print(c.CDLL(None).mlock(c.create_string_buffer(1 << 26), 1 << 26))"


def import_image(archive: Path) -> None:
    imports = (f'on-node {node} ctr -n k8s.io images import "$0"' for node in NODES)
    tool("sh", "-ec", " & ".join(imports) + "; wait $!", archive)


@pytest.fixture(scope="module", autouse=True)
def cluster(tmp_path_factory: pytest.TempPathFactory) -> None:
    archive = images.OURS
    if os.environ.get("KUBE_MOUNTS"):
        archive = tmp_path_factory.mktemp("image") / "stand-in.tar"
        images.write_stand_in(archive, folder.wanted())
    import_image(archive)
    tool("kubectl", "apply", "-f-", given=f"---\n{_LOCAL}\n---\n{_KEDA}")


@pytest.fixture
def user(tmp_path: Path) -> Iterator[User]:
    with closing(User(tmp_path)) as made:
        yield made


def test_the_daemon_set_serves_an_engine_through_shared_memory(user: User) -> None:
    on_machines, install, start = printed("deploy.md", "Kubernetes")
    for node in NODES:
        user.run(on_machines, on=node)
    assert re.search(r"trouble\s+none", user.run(install))
    start = start.replace("deploy/kubernetes/engine-pod.yaml", "engine.json")
    with hosting(user, engine_pod(nodeName="node2"), start, has_ssd=False) as host:
        assert host.check("with the agent's group")["transport"] == "shm"


def test_a_lone_agent_names_an_engine_without_its_group_and_begins_to_encrypt(user: User) -> None:
    on_machines, _, _ = printed("deploy.md", "Kubernetes")
    for node in NODES:
        user.run(f"{on_machines}\ninstall -d -o 4791 -g 4791 /mnt/state", on=node)
    values = "sharedHostPath=/var/lib/kvlane-shared,trustedNetworks={10.244.0.0/16}"
    values += ",stateHostPath=/mnt/state,config.nvme.capacity_bytes=256MiB"
    user.run(f"helm install kvlane deploy/helm/kvlane --wait --set '{values}'")
    pod = engine_pod(without=("tls",), nodeName="node1", securityContext={"runAsUser": 1000})
    (agent,) = (n for n, each in user.agents().items() if each["spec"]["nodeName"] == "node1")
    with hosting(user, pod) as host:
        assert host.check("without the agent's group")["transport"] == "tcp"
        assert "/var/lib/kvlane-shared" in user.run(
            f"kubectl exec {agent} -- kvlane status || true"
        )
        make_keys = printed(_REFERENCE, "Encryption in pods")[0].partition("helm ")[0]
        values = "masterKeySecret=kvlane-master,config.offload.pipeline=aes-256-gcm"
        user.run(f"{make_keys}{_UPGRADE} --set {values}")
        user.run("kubectl rollout status daemonset/kvlane-agent --timeout=200s")
        host.check("turning a lone agent's encryption on", longest_gap_s=None)


def test_the_static_pod_serves_a_host_on_another_machine(user: User) -> None:
    (steps,) = printed(_REFERENCE, "The DPU's kubelet and DPF")
    (user.folder / "kvlane.tar").symlink_to(images.OURS)
    there = "kubectl --namespace default"
    user.run(steps, on="node1")
    try:
        for state in "create", "condition=Ready":
            user.run(f"{there} wait --for={state} pod/kvlane-agent-node1 --timeout=120s")
        inside = f"{there} exec kvlane-agent-node1 --"
        assert "serving" in user.run(f"{inside} kvlane status || true")
        place: Any = {"nodeName": "node2", "hostNetwork": True}
        pod = engine_pod(target="192.0.2.7:50057", without=("tls", "shared"), **place)
        with hosting(user, pod, has_ssd=False) as host:
            assert host.check("the static pod")["transport"] == "tcp"
    finally:
        user.run("rm /etc/kubelet.d/static-pod.yaml", on="node1")
        user.run(f"{there} wait --for=delete pod/kvlane-agent-node1 --timeout=120s")


def test_the_image_has_no_root_and_locks_memory_only_by_the_charts_command(user: User) -> None:
    values = "trustedNetworks={10.244.0.0/16},securityContext.capabilities.add={IPC_LOCK}"
    user.run(f"helm install kvlane deploy/helm/kvlane --wait --set '{values}'")
    inside = "kubectl exec daemonset/kvlane-agent --"
    *command, _ = next(iter(user.agents().values()))["spec"]["containers"][0]["command"]
    assert user.run(f"{inside} {' '.join(command)} python -c '{_MLOCK}'") == "0\n"
    assert user.run(f"{inside} python -c '{_MLOCK}'") == "-1\n"
    assert re.search(r"CapEff:\s+0+4000\n", user.run(f"{inside} cat /proc/1/status"))
    assert user.run(f"{inside} id -u") == "4791\n"
    user.run(f"{inside} python -c 'import pyverbs.device'")
    assert int(user.run(f"{inside} dpkg-query -Wf '${{Version}}' ibverbs-providers")[:2]) >= 50
    assert not user.run(f"{inside} find /usr /opt -type f -perm /6000")


def _scale_by_hand(user: User, host: Host, grow: str, shrink: str) -> None:
    user.run(grow)
    host.check("growing")
    assert "kvlane-agent-3 still serves" in user.run(shrink.splitlines()[-1], fails=True)
    user.run(f"{shrink}\nkubectl wait --for=delete pod/kvlane-agent-3 --timeout=120s")
    assert len(user.agents()) == 3
    host.check("shrinking")


def _drain(user: User, host: Host) -> None:
    """The budget lets one pod go, whose volume waits for it on the node."""
    nodes = [pod["spec"]["nodeName"] for pod in user.agents().values()]
    node = min(NODES, key=nodes.count)
    user.run(f"kubectl drain {node} --delete-emptydir-data --pod-selector=app.kubernetes.io/name")
    host.check("a drain")
    user.run(f"kubectl uncordon {node}\n{_ROLLED}")
    host.check("the end of the drain")


def _encrypt(user: User, host: Host) -> None:
    *make_keys, give_keys, begin = printed(_REFERENCE, "Encryption in pods")[0].splitlines()
    user.run("\n".join(make_keys))
    at_once = f"{give_keys} --set config.offload.pipeline=aes-256-gcm"
    assert "the running members have no keys" in user.run(at_once, fails=True)
    user.run(give_keys)
    host.check("an upgrade with changed settings")
    user.run(begin)
    host.check("turning encryption on")
    assert "pod" in user.run("kubectl exec kvlane-agent-2 -- kvlane keys list")


def test_a_cluster_keeps_its_blocks_over_routine_steps(user: User) -> None:
    install, grow, shrink = printed(_REFERENCE, "A cluster that scales")
    user.add_volumes()
    user.run(install)
    members = json.loads(user.run("kubectl exec kvlane-agent-0 -- kvlane cluster members --json"))
    assert {each["zone"] for each in members["members"]} == set(NODES)
    user.run("kubectl exec kvlane-agent-0 -- kvlane doctor")
    with hosting(user, engine_pod(**_MEMBERS)) as host:
        _drain(user, host)
        _encrypt(user, host)
        _scale_by_hand(user, host, grow, shrink)
        user.run(
            f"kubectl delete pods -l app.kubernetes.io/name=kvlane --grace-period=1\n{_ROLLED}"
        )
        host.check("the loss of all pods", longest_gap_s=None)


def test_autoscaling_begins_and_ends_with_the_present_pods(user: User) -> None:
    install, _, _ = printed(_REFERENCE, "A cluster that scales")
    begin, end = printed(_REFERENCE, "Autoscaling")
    user.add_volumes()
    user.run(install)
    with hosting(user, engine_pod(**_MEMBERS)) as host:
        user.run(begin)
        assert len(user.agents()) == 3
        host.check("turning autoscaling on")
        user.run(f"kubectl scale statefulset/kvlane-agent --replicas=4\n{_ROLLED}")
        lower = f"{_UPGRADE} --set statefulSet.autoscaling.maxReplicas=3"
        assert "4 pods run" in user.run(lower, fails=True)
        user.run(end)
        assert len(user.agents()) == 4
        host.check("turning autoscaling off")


def test_a_cluster_of_the_last_release_is_upgraded(user: User) -> None:
    import_image(images.OLD_IMAGE)
    (install,) = printed(_REFERENCE, "A cluster that scales", images.OLD_SOURCES)
    install = re.sub(
        r"--set statefulSet.autoscaling.*", f"--wait --set image.tag={images.OLD}", install
    )
    secrets = printed(_REFERENCE, "A cluster that scales")[0].splitlines()
    user.add_volumes()
    user.run("\n".join(line for line in secrets if "certs" in line or "-tls --from-file" in line))
    user.run(install.replace("deploy/helm", f"{images.OLD_SOURCES}/deploy/helm"))
    with hosting(user, engine_pod(**_MEMBERS)) as host:
        user.run(f"{_UPGRADE} --set image.tag=")
        host.check("the upgrade")

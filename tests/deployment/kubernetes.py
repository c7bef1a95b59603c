"""A user of the Kubernetes of ``scripts/kubernetes``, who types the commands of the manual."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from kvlane.base.system.release import installed_release
from tests.deployment.images import REPOSITORY
from tests.deployment.tools import DEPLOY, read
from tests.support.repository import ROOT

NODES = "node1", "node2"
SMALL = {
    "requests": {"cpu": "50m"},
    "config": {"data": {"workers": 1, "spin_us": 0}, "store": {"capacity_bytes": "64MiB"}},
}
"""Values with which four agents fit a machine of two cores."""
_REPLACED = {"YOUR/kvlane": REPOSITORY, "200Gi": "1Gi", "180GiB": "256MiB", "sudo ": ""}
_START = (
    "kubectl create secret generic engine-salt --from-literal=salt=1 --dry-run=client -o json"
    " | kubectl apply -f -\nkubectl apply -f engine.json"
)
_COMMAND_S, _PATIENCE_S = 600, 90
_EVERYTHING = """kubectl get pods -o wide; kubectl get events | tail -15
for pod in $(kubectl get pods -o name); do echo $pod; kubectl logs --tail=25 $pod; done"""


def printed(page: str, title: str, root: Path = ROOT) -> list[str]:
    """Return the shell blocks below a heading of the manual, with our image and small sizes."""
    text = (root / "docs" / page).read_text()
    found = re.search(rf"^#+ {re.escape(title)}\n(.*?)(?=^##+ |\Z)", text, re.M | re.S)
    assert found, f"{page} has no heading {title!r}"
    blocks = re.findall(r"^```sh\n(.*?)^```", found[1], re.M | re.S)
    return [re.sub("|".join(_REPLACED), lambda each: _REPLACED[each[0]], text) for text in blocks]


class User:
    """Has a Kubernetes namespace, and a folder with ``deploy``."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.namespace = folder, re.sub(r"[^a-z0-9]+", "-", folder.name).strip("-")
        config = yaml.safe_load(Path(os.environ["KUBECONFIG"]).read_text())
        config["contexts"][0]["context"]["namespace"] = self.namespace
        (folder / "kubeconfig").write_text(json.dumps(config))
        (folder / "kubeconfig").chmod(0o600)
        (folder / "small.json").write_text(json.dumps(SMALL))
        (folder / "deploy").symlink_to(DEPLOY)
        self.variables = os.environ | {"KUBECONFIG": str(folder / "kubeconfig")}
        self.run(f"kubectl create namespace {self.namespace}")
        self.run("kubectl wait --for=create serviceaccount/default")

    def run(self, commands: str, *, on: str = "", given: str = "", fails: bool = False) -> str:
        """Run commands, perhaps on a node; return all that they have said."""
        commands = commands.replace("helm install ", "helm install -f small.json ")
        done = self._attempt([*(("on-node", on) if on else ()), "bash", "-ec", commands], given)
        if bool(done.returncode) != fails:
            state = self._attempt(["bash", "-c", _EVERYTHING]).stdout
            raise AssertionError(f"{commands}\n{done.stdout}\n{state}")
        return done.stdout

    def _attempt(self, words: list[str], given: str = "") -> subprocess.CompletedProcess[str]:
        streams: Any = {"input": given, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        place: Any = {"cwd": self.folder, "env": self.variables}
        return subprocess.run(words, text=True, timeout=_COMMAND_S, **streams, **place)

    def apply(self, kind: str, name: str, version: str = "v1", **fields: Any) -> None:
        thing = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}
        self.run("kubectl apply -f -", given=json.dumps(thing))

    def agents(self) -> dict[str, Any]:
        """Return the chart's pods by their names."""
        found = json.loads(self.run("kubectl get pods -l app.kubernetes.io/name=kvlane -o json"))
        return {pod["metadata"]["name"]: pod for pod in found["items"]}

    def add_volumes(self) -> None:
        """Give each node two local volumes, as a provisioner of local SSDs would."""
        for node, number in ((node, number) for node in NODES for number in range(2)):
            name = f"{self.namespace}-{node}-{number}"
            self.run(f"mkdir /mnt/{name}", on=node)
            there = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
            spec = {
                "capacity": {"storage": "1Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "local": {"path": f"/mnt/{name}"},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [there]}]}
                },
            }
            self.apply("PersistentVolume", name, spec=spec)

    def close(self) -> None:
        """Remove all pods at once, since a DaemonSet's ports are the node's."""
        self.run(
            "kubectl delete daemonsets,statefulsets --all --cascade=orphan\n"
            "kubectl delete pods --all --grace-period=1\n"
            f"kubectl delete namespace {self.namespace} --wait=false\n"
            "kubectl delete persistentvolumes --all --wait=false"
        )


def engine_pod(*, target: str = "", without: tuple[str, ...] = (), **fields: Any) -> Any:
    """Return the manual's engine, with our image, and perhaps without some of its volumes.

    It waits for ``Host``, which takes its settings from its arguments.
    """
    pod = read("kubernetes/engine-pod.yaml")
    spec = pod["spec"]
    (container,) = spec["containers"]
    settings = json.loads(container["args"][-1])["kv_connector_extra_config"]
    settings["target"] = target or settings["target"]
    if "tls" in without:
        del settings["tls_directory"]
    container["image"] = f"{REPOSITORY}:{installed_release()}"
    container["command"] = ["python", "-c", "import signal; signal.pause()"]
    container["args"] = [json.dumps(settings)]
    for listed in spec["volumes"], container["volumeMounts"]:
        listed[:] = [each for each in listed if each["name"] not in without]
    spec.update(fields, terminationGracePeriodSeconds=0)
    return pod


class Host:
    """``host_program`` in an engine's pod."""

    def __init__(self, process: Any) -> None:
        self._process = process

    def check(self, step: str, longest_gap_s: float | None = 15) -> Any:
        """Demand every acknowledged block, and unless None, that reads have gone on meanwhile."""
        print(_PATIENCE_S, file=self._process.stdin, flush=True)
        report = json.loads(self._process.stdout.readline())
        print(f"{step}: {report}")
        assert (report["wrong"], report["lost"]) == (0, 0), step
        assert min(report["blocks"], report["reads"]) > 0, step
        assert longest_gap_s is None or report["longest_gap_s"] <= longest_gap_s, step
        return report


@contextmanager
def hosting(user: User, pod: Any, start: str = _START, *, has_ssd: bool = True) -> Iterator[Host]:
    """Start an engine's pod by a command, and store its first blocks."""
    (user.folder / "engine.json").write_text(json.dumps(pod))
    name = pod["metadata"]["name"]
    user.run(f"{start}\nkubectl wait --for=condition=Ready pod/{name} --timeout=120s")
    program = Path(__file__).with_name("host_program.py").read_text()
    words = ["kubectl", "exec", "-i", name, "--", "python", "-c", program]
    words += *pod["spec"]["containers"][0]["args"], str(has_ssd)
    pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, env=user.variables, text=True, **pipes) as process:
        try:
            (host := Host(process)).check("the first blocks", None)
            yield host
        finally:
            process.kill()

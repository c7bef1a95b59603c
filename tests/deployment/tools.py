"""The outside tools of ``make deploy-check``, and the pods that they render."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

import yaml

from tests.support.repository import ROOT

DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm/kvlane"
NETWORK = "192.0.2.0/24"
TOOLS_PYTHON = ROOT / ".tools/python/bin/python"
_TOOLS = "kubernetes", "conda", "debian/usr", "python"
PATH = os.pathsep.join([os.environ["PATH"], *(f"{ROOT}/.tools/{n}/bin" for n in _TOOLS)])


def tool(*words: object, given: str = "", fails: bool = False) -> str:
    """Run a tool; return its output, or all that it has said if it is to fail."""
    command, variables = list(map(str, words)), os.environ | {"PATH": PATH}
    done = subprocess.run(command, input=given, env=variables, capture_output=True, text=True)
    assert bool(done.returncode) == fails, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout + (done.stderr if fails else "")


def read(name: str) -> Any:
    return yaml.safe_load((DEPLOY / name).read_text())


def helm(*words: str, values: dict[str, Any], fails: bool = False) -> str:
    """Run helm on the chart. It trusts ``NETWORK``, unless the values name ``trustedNetworks``."""
    given = json.dumps({"trustedNetworks": [NETWORK]} | values)
    return tool("helm", *words, CHART, "-f-", given=given, fails=fails)


def rendered(values: dict[str, Any]) -> list[Any]:
    """Return the chart's objects."""
    return [*yaml.safe_load_all(helm("template", "kv", values=values))]


def pod_of(values: dict[str, Any] | None) -> tuple[Any, str]:
    """Return a pod's spec and its agent's file; None stands for the static pod."""
    if values is None:
        text = (DEPLOY / "agent-rdma.yaml").read_text()
        return read("kubernetes/static-pod.yaml")["spec"], text
    parts = {each["kind"]: each for each in rendered(values)}
    pods = parts.get("DaemonSet") or parts["StatefulSet"]
    return pods["spec"]["template"]["spec"], parts["ConfigMap"]["data"]["agent.yaml"]


def variables_of(pod: Any, pod_ip: str = "127.0.0.1") -> dict[str, str]:
    """Return the variables from which a pod's commands take their settings."""
    given = (each for each in pod["containers"][0]["env"] if "value" in each)
    return {each["name"]: each["value"].replace("$(POD_IP)", pod_ip) for each in given}


def overrides_of(pod: Any) -> list[str]:
    return variables_of(pod)["KVLANE_SET"].splitlines()

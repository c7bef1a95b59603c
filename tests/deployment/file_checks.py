"""Pods, chart and alerts pass their tools, and their ports, paths and limits are the code's."""

from __future__ import annotations

import json
import os
import re
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner

from dpu_agent.config import AgentConfig
from dpu_agent.control.health import LIVENESS
from dpu_agent.core.agent_memory import peak_memory, unplanned_offload_bytes
from dpu_agent.runtime.draining import longest_stop_ms
from dpu_agent.runtime.features import CATALOGUE
from kvlane.base.settings.config import load_mapping, parse_bytes, parse_endpoint
from kvlane.base.system.release import installed_release
from kvlane.limits import DEFAULT_CONTROL_PORT
from kvlane_tools.command_line.main import main
from kvlane_tools.command_line.overrides import add_settings
from tests.deployment.tools import (
    CHART,
    DEPLOY,
    helm,
    overrides_of,
    pod_of,
    read,
    rendered,
    tool,
    variables_of,
)

SERVICE = read("kubernetes/dpu-service.yaml")
FROM_DPF = {
    "labels": {"svc.dpu.nvidia.com/service": "kvlane"},
    "annotations": {"k8s.v1.cni.cncf.io/networks": '[{"name": "a: #b"}]'},
    "nodeSelector": {
        "nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]
    },
    "updateStrategy": {"type": "OnDelete"},
}
VALUES = {
    "defaults": {},
    "only TLS": {"tlsSecret": "tls", "trustedNetworks": []},
    "DPUService": SERVICE["spec"]["helmChart"]["values"],
    "everything": {
        "serviceDaemonSet": FROM_DPF,
        "stateHostPath": "/mnt/a b: #c",
        "sharedHostPath": "/run/a b #c",
        "tlsSecret": "123",
        "config": {"store": {"capacity_bytes": 1 << 30}, "cluster": {"key_file": "/keys/ring"}},
        "extraArgs": ["--set=cluster.listen=$(POD_IP):50058"],
        "extraVolumes": [{"name": "keys", "secret": {"secretName": "keys"}}],
        "extraVolumeMounts": [{"name": "keys", "mountPath": "/keys"}],
    },
}
SCALED = {"enabled": True, "prometheus": "http://prometheus.example:9090"}
A_SET = {"enabled": True, "keySecret": "123", "storage": "200Gi"}
VALUES["StatefulSet"] = {"statefulSet": A_SET, "tlsSecret": "tls"}
VALUES["scaled"] = {"statefulSet": A_SET | {"autoscaling": SCALED, "storageClassName": "nvme"}}
DPU_LANES = 8
KEYS = {"key_directory": "/keys", "master_key_file": "/master"}
SHARES = {"a": {"share": 0.5, "nvme_policy": "arc"}, "b": {"share": 0.1, "policy": "reuse"}}
SIZES: dict[str, dict[str, Any]] = {
    "small": {"store": {"capacity_bytes": "64 MB"}, "sessions": {"max_sessions": 4}},
    "large": {"store": {"capacity_bytes": "0.5TiB", "policy": "reuse"}, "data": {"workers": 64}},
    "a number": {"store": {"capacity_bytes": 5 << 40, "block_bytes": "2Mi"}},
    "deep": {"sessions": {"max_sessions": 256, "max_queue_depth": 128}, "data": {"workers": 9}},
    "encrypting": {"offload": KEYS | {"pipeline": "aes-256-gcm", "threads": 4}},
    "BlueField": {"offload": {"profile": "bluefield-3"}, "store": {"capacity_bytes": "32MiB"}},
    "one transport": {"device": {"transports": ["tcp"]}, "data": {"workers": 32}},
    "hbm": {"hbm": {"capacity_bytes": "8G", "policy": "mq"}, "tenants": SHARES},
    "conversations": {"conversations": {"catalogue_bytes": "2GiB"}},
    "SSDs": {
        "nvme": {"directories": ["/a", "/b", "/c"], "capacity_bytes": "16TB", "parity": 1},
        "tenants": SHARES,
    },
    "a member's SSDs": {
        "nvme": {
            "directories": "/a:/b",
            "capacity_bytes": "4TiB",
            "mean_block_bytes": "512KiB",
            "compression": "zstd",
            "drive_writes_per_day": 1.5,
        },
        "cluster": {"listen": "127.0.0.1:1", "key_file": "/k", "shared": {"directory_replicas": 3}},
    },
}
SIZED = VALUES | {name: {"config": config} for name, config in SIZES.items()}
SIZED["arguments"] = {
    "extraArgs": ["--set=store.capacity_bytes=20GiB", "--set", "data.workers=6"],
    "config": {"data": {"workers": 3}},
}
ALERTS = DEPLOY / "prometheus/alerts.yaml"
RULES = {rule["alert"]: rule for rule in read(ALERTS)["groups"][0]["rules"]}
SERIES = {
    "KvlaneParityExhausted": ("0+0x30", "1+0x30"),
    "KvlaneBackupUnverified": ("60+0x90", "300000+0x90"),
    "KvlaneAgentDown": ("1+0x30", "0+0x30"),
    "KvlaneCertificateExpires": ("999999+0x30", "99999+0x30"),
    "KvlaneCondition": ("0+0x30", "1+0x30"),
    "KvlaneLeftDraining": ("0+0x15 1+0x15", "1+0x30"),
    "KvlaneRestarts": ("0+60x9 0+60x19", "9 1 " * 15),
}
"""A healthy and a sick series for an alert; other alerts watch a figure that rises."""


def validate(documents: list[Any], folder: Path, *, fails: bool = False) -> None:
    (path := folder / "objects.yaml").write_text(yaml.safe_dump_all(documents))
    said = tool("kubernetes-validate", "--strict", path, fails=fails)
    assert fails or said.count("passed for resource") == len(documents), said


def config_of(pod: Any, text: str) -> AgentConfig:
    settings = yaml.safe_load(text)
    add_settings(settings, overrides_of(pod))
    return load_mapping(AgentConfig, settings)


def most_bytes(config: AgentConfig, lanes: int) -> int:
    """Return the formula's peak with all that hosts can add, and the chart's margin."""
    figures = read(CHART / "memory.yaml")
    nbytes = peak_memory(config, lanes).total_bytes + unplanned_offload_bytes(config, lanes)
    if not config.nvme.directories:
        nbytes += config.conversations.catalogue_bytes or figures["catalogueBytes"]
    return int(nbytes + figures["marginBytes"])


@pytest.mark.parametrize("name", SIZED)
def test_the_chart_gives_the_memory_of_the_formula_and_a_processor_for_each_lane(name: str) -> None:
    pod, text = pod_of(SIZED[name])
    config, resources = config_of(pod, text), pod["containers"][0]["resources"]
    assert resources["requests"] == {"cpu": config.data.workers}
    assert config.data.workers > 0
    limit_bytes = parse_bytes(resources["limits"]["memory"] + "B")
    assert 0 <= limit_bytes - most_bytes(config, config.data.workers) < 1 << 20


@pytest.mark.parametrize(("cpu", "lanes"), [(16, 8), ("6", 3), ("500m", 1), ("8000m", 4)])
def test_given_limits_stay_and_get_the_lanes_that_the_agent_took(cpu: Any, lanes: int) -> None:
    limits = {"memory": "2Gi", "cpu": cpu}
    pod, text = pod_of({"serviceDaemonSet": {"resources": limits}})
    assert pod["containers"][0]["resources"] == {"limits": limits, "requests": {}}
    assert config_of(pod, text).data.workers == lanes


def test_values_without_the_newer_ones_give_the_same_pod() -> None:
    """``helm upgrade --reuse-values`` leaves them out."""
    lacking = dict.fromkeys(("securityContext", "podSecurityContext", "requests"))
    assert pod_of(lacking | {"config": {"data": None}})[0] == pod_of({})[0]


def test_settings_from_the_environment_are_left_to_the_agent() -> None:
    arguments = ["--set=store.capacity_bytes=$(SIZE)", "--set=data.workers=$(LANES)"]
    pod, _ = pod_of({"extraArgs": arguments, "requests": {"cpu": "100m"}})
    given = [f"--set={each}" for each in overrides_of(pod) if re.search("capacity|workers", each)]
    assert given == arguments
    assert pod["containers"][0]["resources"]["requests"] == {"cpu": "100m"}


@pytest.mark.parametrize(
    ("given", "takes_lock"),
    [
        ({}, False),
        ({"capabilities": {"add": ["IPC_LOCK"]}}, True),
        ({"capabilities": {"add": ["IPC_LOCK"]}, "runAsUser": 0}, False),
    ],
)
def test_only_a_user_other_than_root_needs_escalation_for_ipc_lock(
    given: dict[str, Any], takes_lock: bool
) -> None:
    (container,) = pod_of({"securityContext": given})[0]["containers"]
    context = container["securityContext"]
    assert context["allowPrivilegeEscalation"] == ("command" in container) == takes_lock
    assert context["capabilities"] == {"drop": ["ALL"]} | given.get("capabilities", {})
    assert context.get("runAsNonRoot", True) == ("runAsUser" not in given)
    assert context["readOnlyRootFilesystem"]


@pytest.mark.parametrize("name", VALUES)
def test_the_chart_passes_lint_and_the_schema(name: str, tmp_path: Path) -> None:
    helm("lint", "--strict", values=VALUES[name])
    validate([each for each in rendered(VALUES[name]) if each["kind"] != "ScaledObject"], tmp_path)


def test_the_parts_of_a_scaled_cluster_name_each_other() -> None:
    parts = {each["kind"]: each for each in rendered(VALUES["scaled"])}
    members, service = parts["StatefulSet"], parts["Service"]
    pod, scaled = members["spec"]["template"], parts["ScaledObject"]["spec"]
    assert "DaemonSet" not in parts
    assert "replicas" not in members["spec"]
    assert scaled["scaleTargetRef"]["name"] == members["metadata"]["name"]
    assert (service["spec"]["clusterIP"], service["metadata"]["name"]) == (
        "None",
        members["spec"]["serviceName"],
    )
    (shared,) = (each for each in service["spec"]["ports"] if each["port"] == DEFAULT_CONTROL_PORT)
    assert (shared["name"], shared["appProtocol"]) == ("tcp-control", "tcp")
    assert service["spec"]["selector"] == pod["metadata"]["labels"]
    assert parts["PodDisruptionBudget"]["spec"]["selector"] == members["spec"]["selector"]
    assert "cluster.seeds=[kv-members.default.svc:50058]" in overrides_of(pod["spec"])
    _, *hook = pod["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert CliRunner().invoke(main, [*hook, "--help"]).exit_code == 0


def test_as_many_pods_as_copies_are_seeds_by_name() -> None:
    values = VALUES["scaled"] | {"config": {"cluster": {"shared": {"copies": 2}}}}
    (members,) = (each for each in rendered(values) if each["kind"] == "StatefulSet")
    service = "kv-members.default.svc:50058"
    seeds = f"cluster.seeds=[{service},kv-agent-0.{service},kv-agent-1.{service}]"
    assert seeds in overrides_of(members["spec"]["template"]["spec"])


def test_the_query_of_the_scaled_object_gives_the_highest_recommendation(tmp_path: Path) -> None:
    (trigger,) = rendered(VALUES["scaled"])[-1]["spec"]["triggers"]
    name = "kvlane_cluster_recommended_members"
    assert name in {each.name for each in CATALOGUE}
    pods = {"kv-agent-0": 3, "kv-agent-1": 4, "other-agent-0": 9}
    series = [
        {"series": f'{name}{{namespace="default",pod="{pod}"}}', "values": f"{count}+0x2"}
        for pod, count in pods.items()
    ]
    asked = {"expr": trigger["metadata"]["query"], "eval_time": "1m", "exp_samples": [{"value": 4}]}
    test = {"tests": [{"input_series": series, "promql_expr_test": [asked]}]}
    (path := tmp_path / "test.yaml").write_text(json.dumps(test))
    tool("promtool", "test", "rules", path)


def test_the_scaled_object_passes_the_schema_of_keda(tmp_path: Path) -> None:
    if not (path := os.environ.get("KEDA_CRD")):
        pytest.skip("set KEDA_CRD to keda.sh_scaledobjects.yaml of your KEDA release")
    (version,) = read(Path(path).absolute())["spec"]["versions"]
    (schema := tmp_path / "schema.json").write_text(
        json.dumps(version["schema"]["openAPIV3Schema"])
    )
    (scaled := tmp_path / "scaled.json").write_text(json.dumps(rendered(VALUES["scaled"])[-1]))
    tool("check-jsonschema", "--schemafile", schema, scaled)


@pytest.mark.parametrize("lacking", [{"keySecret": ""}, {"autoscaling": {"enabled": True}}])
def test_a_stateful_set_without_keys_or_prometheus_is_refused(lacking: dict[str, Any]) -> None:
    values = {"statefulSet": A_SET | lacking}
    assert " is empty; " in helm("template", "kv", values=values, fails=True)


def test_a_dotted_name_is_refused_since_the_memory_limit_would_miss_it() -> None:
    values = {"config": {"store.capacity_bytes": "64GiB"}}
    assert "write it as a section" in helm("template", "kv", values=values, fails=True)


@pytest.mark.parametrize("empty", [[], [""], "", " ", None])
@pytest.mark.parametrize("kind", [{}, {"hostNetwork": False}, {"statefulSet": A_SET}])
def test_an_agent_without_tls_or_trusted_networks_is_refused(kind: Any, empty: Any) -> None:
    said = helm("template", "kv", values=kind | {"trustedNetworks": empty}, fails=True)
    assert "tlsSecret and trustedNetworks are both empty" in said


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"config": {"offload": {"pipeline": "aes-256-gcm"}}}, "masterKeySecret is empty"),
        ({"masterKeySecret": "master"}, "the data keys have no volume"),
        (
            {"statefulSet": A_SET | {"storage": ""}, "masterKeySecret": "master"},
            "the data keys have no volume",
        ),
    ],
)
def test_encryption_without_lasting_keys_is_refused(values: Any, cause: str) -> None:
    assert cause in helm("template", "kv", values=values, fails=True)


@pytest.mark.parametrize(
    ("claim", "volume"), [("", "/var/lib/kvlane"), ("shared", "/run/kvlane/data")]
)
def test_a_clusters_data_keys_are_on_its_claim_or_each_pods_volume(claim: str, volume: str) -> None:
    encrypting = {"masterKeySecret": "master", "config": {"offload": {"pipeline": "aes-256-gcm"}}}
    pod, _ = pod_of(VALUES["StatefulSet"] | encrypting | {"keyClaim": claim})
    assert f"offload.key_directory={volume}/keys" in json.dumps(pod)
    assert volume in [each["mountPath"] for each in pod["containers"][0]["volumeMounts"]]


def test_autoscaling_without_a_way_for_prometheus_is_refused() -> None:
    values = VALUES["scaled"] | VALUES["only TLS"]
    assert "network of Prometheus" in helm("template", "kv", values=values, fails=True)


@pytest.mark.parametrize(
    "values",
    [
        {"trustedNetworks": ["10.0.0.0/8", "fd00::"]},
        {"trustedNetworks": "10.0.0.0/8, fd00::"},
        {"config": {"security": {"trusted_networks": ["10.0.0.0/8", "fd00::"]}}},
        {"trustedNetworks": ["10.0.0.0/8"], "config": {"security": {"trusted_networks": "fd00::"}}},
        {"extraArgs": ["--set", "security.trusted_networks=[10.0.0.0/8, 'fd00::']"]},
    ],
)
def test_each_way_to_name_networks_reaches_the_agent(values: dict[str, Any]) -> None:
    config = config_of(*pod_of({"trustedNetworks": []} | values))
    assert config.security.trusted_networks == ("10.0.0.0/8", "fd00::")
    assert config.metrics.listen == "0.0.0.0:9464"


def test_tls_from_a_volume_of_ones_own_needs_no_secret() -> None:
    values = {"trustedNetworks": [], "config": {"security": {"tls_directory": "/tls"}}}
    assert config_of(*pod_of(values)).security.tls_directory == "/tls"


def test_the_notes_tell_how_prometheus_gets_in() -> None:
    install = "install", "--dry-run=client", "kv"
    assert "To let Prometheus in" in helm(*install, values=VALUES["only TLS"])
    assert "serves the metrics to 192.0.2.0/24" in helm(*install, values={})


def test_the_dpu_service_names_its_hosts() -> None:
    assert rendered({"trustedNetworks": []} | VALUES["DPUService"])


def test_the_static_pod_passes_the_schema_and_a_typo_does_not(tmp_path: Path) -> None:
    validate([pod := read("kubernetes/static-pod.yaml")], tmp_path)
    pod["spec"]["hostNetwok"] = True
    validate([pod], tmp_path, fails=True)


def test_the_engines_pod_passes_the_schema(tmp_path: Path) -> None:
    validate([read("kubernetes/engine-pod.yaml")], tmp_path)


@pytest.mark.parametrize(("release", "policy"), [("1.25.0", None), ("1.26.0-eks", "Honor")])
def test_members_spread_only_over_the_nodes_that_take_them(
    release: str, policy: str | None
) -> None:
    text = helm("template", f"--kube-version={release}", "kv", values=VALUES["StatefulSet"])
    (members,) = (each for each in yaml.safe_load_all(text) if each["kind"] == "StatefulSet")
    (spread,) = members["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert spread.get("nodeTaintsPolicy") == policy


def test_a_named_zone_stays_and_the_machine_is_the_node() -> None:
    named = VALUES["StatefulSet"] | {"config": {"cluster": {"zone": "rack-7"}}}
    for values, zone in (VALUES["StatefulSet"], "$(NODE_NAME)"), (named, "rack-7"):
        cluster = config_of(*pod_of(values)).cluster
        assert (cluster.zone, cluster.machine) == (zone, "$(NODE_NAME)")


def test_the_chart_applies_the_values_that_dpf_adds() -> None:
    spec = rendered({"serviceDaemonSet": FROM_DPF})[-1]["spec"]
    for name in "labels", "annotations":
        assert FROM_DPF[name].items() < spec["template"]["metadata"][name].items()
    assert spec["updateStrategy"] == FROM_DPF["updateStrategy"]
    assert [*spec["template"]["spec"]["affinity"]["nodeAffinity"].values()] == [
        FROM_DPF["nodeSelector"]
    ]
    assert (
        SERVICE["spec"]["helmChart"]["source"]["version"] == read(CHART / "Chart.yaml")["version"]
    )


def test_the_dpu_service_passes_the_schema_of_dpf(tmp_path: Path) -> None:
    if not (path := os.environ.get("DPF_CRD")):
        pytest.skip("set DPF_CRD to svc.dpu.nvidia.com_dpuservices.yaml of your DPF release")
    (version,) = read(Path(path).absolute())["spec"]["versions"]
    (schema := tmp_path / "schema.json").write_text(
        json.dumps(version["schema"]["openAPIV3Schema"])
    )
    tool("check-jsonschema", "--schemafile", schema, DEPLOY / "kubernetes/dpu-service.yaml")


@pytest.mark.parametrize("name", [*VALUES, "static pod"])
def test_ports_paths_and_limits_are_those_of_the_code(name: str) -> None:
    pod, text = pod_of(VALUES.get(name))
    (container,), config = pod["containers"], config_of(pod, text)
    listens = {
        "control": config.control.listen,
        "health": config.control.health_listen,
        "metrics": config.metrics.listen,
    }
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    assert ports == {name: parse_endpoint(each)[1] for name, each in listens.items() if each}
    assert ports["control"] == DEFAULT_CONTROL_PORT
    assert "listen" not in config.device.options
    assert config.device.shared_directory == VALUES.get(name, {}).get("sharedHostPath", "")
    assert container["readinessProbe"]["grpc"] == {"port": ports["health"]}
    for probe in "startupProbe", "livenessProbe":
        assert container[probe]["grpc"] == {"port": ports["health"], "service": LIVENESS}
    assert 1000 * pod["terminationGracePeriodSeconds"] >= longest_stop_ms(config)
    memory_bytes = parse_bytes(container["resources"]["limits"]["memory"] + "B")
    assert memory_bytes >= most_bytes(config, config.data.workers or DPU_LANES)
    image = (DEPLOY / "Containerfile").read_text()
    paths = {
        os.path.dirname(variables_of(pod)["KVLANE_CONFIG"]),
        *re.findall(r"CACHE_DIR=(\S+)", image),
    }
    paths |= {
        config.nvme.directories,
        config.device.shared_directory,
        config.security.tls_directory,
        os.path.dirname(config.cluster.key_file),
    }
    assert paths - {""} <= {each["mountPath"] for each in container["volumeMounts"]}
    claimed = ["state"] * ("statefulSet" in VALUES.get(name, {}))
    assert sorted(each["name"] for each in container["volumeMounts"]) == sorted(
        [*claimed, *(each["name"] for each in pod["volumes"])]
    )
    assert f"--uid {pod['securityContext']['runAsUser']} " in image
    assert container["image"].endswith(f":{installed_release()}")


@pytest.mark.parametrize("name", RULES)
def test_an_alert_fires_for_the_sick_agent_alone(name: str, tmp_path: Path) -> None:
    tool("promtool", "check", "rules", ALERTS)
    metric, *others = re.findall(r"\bup\b|kvlane_\w+", RULES[name]["expr"])
    assert {metric, *others} <= {"up", *(each.name for each in CATALOGUE)}
    pairs = zip(("healthy", "sick"), SERIES.get(name, ("5+0x30", "5+1x30")), strict=True)
    series = [
        {"series": f'{metric}{{job="kvlane",instance="{who}"}}', "values": v.strip()}
        for who, v in pairs
    ]
    for other, who in product(others, ("healthy", "sick")):
        labels = f'job="kvlane",instance="{who}"'
        labels += ',condition="certificate_expires"' * (other == "kvlane_condition")
        series.append({"series": f"{other}{{{labels}}}", "values": "1+0x30"})
    only = f',alertname="{name}"' if others else ""  # a condition has an alert of its own
    firing = {
        "expr": f'count by (instance, alertname) (ALERTS{{alertstate="firing"{only}}})',
        "eval_time": "65m" if RULES[name].get("for") == "1h" else "25m",
        "exp_samples": [{"labels": f'{{instance="sick",alertname="{name}"}}', "value": 1}],
    }
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    (tmp_path / "test.yaml").write_text(
        yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [case]})
    )
    tool("promtool", "test", "rules", tmp_path / "test.yaml")

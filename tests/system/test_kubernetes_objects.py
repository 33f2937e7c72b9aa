"""What Kustomize builds from deploy/kubernetes: Kubernetes accepts it, also as an update."""

import functools
import json
import re
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate
import pytest
import yaml

from redbroker import __version__
from redbroker.base.units import parse_size_bytes
from redbroker.broker.memory_limit import RECENT_SHARE
from redbroker.console.__main__ import MEMORY_BYTES_MAX as CONSOLE_BYTES_MAX
from redbroker.settings.config import Settings
from redbroker.wire.records import RECORDS_BYTES_MAX
from tests.interface.deployment import unchangeable
from tests.support.kubernetes import (
    PRODUCTION,
    ROOT,
    SERVICE,
    SERVICE_WITHOUT_LOGINS,
    WITH_OWN_REDIS,
    WITH_VOTERS,
    build,
    needs_kustomize,
    one,
    package,
    read,
)
from tests.support.tools import missing

pytestmark = [pytest.mark.slow, needs_kustomize]
SCHEMAS = ROOT / ".venv" / "kubernetes" / "schemas"


@functools.cache
def everything() -> list[Any]:
    """Each different object of the manual's examples, and of the other folders."""
    examples = WITH_VOTERS, PRODUCTION, WITH_OWN_REDIS, SERVICE, SERVICE_WITHOUT_LOGINS
    found = [each for example in examples for each in build(example)] + package("service")
    found += read("kubernetes/service/keda-prometheus.yaml")
    found += package("voters-open", "monitoring", "network-policy", "autoscaling")
    found += package("voters-secure", "monitoring-secure", "network-policy", "outside")
    found += package("workers-open") + package("workers-secure")
    return list({json.dumps(each, sort_keys=True): each for each in found}.values())


def is_custom(resource: Any) -> bool:
    return resource["apiVersion"].startswith(("keda.sh/", "monitoring.coreos.com/"))


def templates() -> list[Any]:
    return [each["spec"]["template"] for each in everything() if "template" in each.get("spec", {})]


@pytest.mark.parametrize("example", [WITH_VOTERS, PRODUCTION, WITH_OWN_REDIS], ids=["first", "production", "own"])
def test_no_installation_of_the_manual_has_a_port_without_a_password(example: str) -> None:
    resources = build(example)
    assert "ALLOW_ANONYMOUS" not in str(resources)
    for copies in (each for each in resources if (each["kind"], each["metadata"]["name"]) == ("StatefulSet", "valkey")):
        assert "requirepass" in str(copies)


def test_only_the_folders_that_say_so_are_open() -> None:
    setups = [path.name for pattern in ("workers*", "voters*") for path in (ROOT / "deploy/kubernetes").glob(pattern)]
    assert sorted(name for name in setups if "ALLOW_ANONYMOUS" in str(package(name))) == ["voters-open", "workers-open"]


@pytest.mark.needs("openssl")
def test_the_script_makes_certificates_for_all_names_that_the_first_installation_uses(tmp_path: Path) -> None:
    script = ["sh", ROOT / "deploy/kubernetes/secrets.sh", "shop", "kafka-0.example.org"]
    subprocess.run(script, cwd=tmp_path, check=True, capture_output=True)
    secrets = tmp_path / "secrets"
    files = {path: path.read_bytes() for path in secrets.rglob("*") if path.is_file()}
    assert secrets.stat().st_mode & 0o077 == 0
    assert not [path for path in files if path.name == "ca.key" and path.parent != secrets]

    def is_valid(folder: str, name: str) -> bool:
        check = ["openssl", "verify", "-x509_strict", "-verify_hostname", name, "-CAfile", "ca.crt", "tls.crt"]
        return subprocess.run(check, cwd=secrets / folder, capture_output=True).returncode == 0

    storage_names = set(re.findall(r"(?:valkey|voter)-[0-9][.][a-z]+", str(build(WITH_VOTERS))))
    assert len(storage_names) == 6
    assert all(is_valid("storage-tls", name) for name in storage_names)
    worker_names = "redbroker", "redbroker-2.redbroker-workers.shop.svc.cluster.local", "kafka-0.example.org"
    assert all(is_valid("tls", name) for name in worker_names)
    assert not is_valid("tls", "valkey-0.valkey")

    subprocess.run(script, cwd=tmp_path, check=True, capture_output=True)
    assert files == {path: path.read_bytes() for path in files}


def test_the_objects_of_kubernetes_are_valid() -> None:
    for resource in everything():
        if not is_custom(resource):
            kubernetes_validate.validate(resource, kubernetes_validate.latest_version(), strict=True)


def test_the_objects_of_keda_and_prometheus_are_valid() -> None:
    if not SCHEMAS.exists():
        missing("the schemas of KEDA (with `.ci/kubernetes`)")

    def strict(schema: dict[str, Any]) -> dict[str, Any]:
        return schema | {"additionalProperties": False} if "properties" in schema else schema

    definitions = [yaml.load(path.read_text(), yaml.CSafeLoader)["spec"] for path in SCHEMAS.iterdir()]
    schemas = {
        (f"{each['group']}/{version['name']}", each["names"]["kind"]): version["schema"]["openAPIV3Schema"]
        for each in json.loads(json.dumps(definitions), object_hook=strict)
        for version in each["versions"]
    }
    custom = [each for each in everything() if is_custom(each)]
    assert {(each["apiVersion"], each["kind"]) for each in custom} == schemas.keys()
    for resource in custom:
        jsonschema.Draft4Validator(schemas[resource["apiVersion"], resource["kind"]]).validate(resource)


def test_all_pods_meet_the_standard_restricted() -> None:
    """Only fields are accepted that the standard allows with any value, or that are checked here."""
    assert len(templates()) > 5
    for template in templates():
        pod = template["spec"]
        assert not {"hostNetwork", "hostPID", "hostIPC", "initContainers"} & pod.keys()
        assert not any("apparmor" in name for name in template["metadata"].get("annotations", ()))
        assert all(volume.keys() == {"name", "secret"} for volume in pod.get("volumes", ()))
        context = {"fsGroup": 1} | pod["securityContext"]
        assert context.pop("runAsUser") > 0 and context.pop("fsGroup")
        assert context == {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
        for container in pod["containers"]:
            assert {"readOnlyRootFilesystem": True} | container["securityContext"] == {
                "readOnlyRootFilesystem": True,
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            }
            assert "hostPort" not in str(container) and "'host'" not in str(container)


def test_all_containers_have_what_a_quota_requires() -> None:
    for template in templates():
        for container in template["spec"]["containers"]:
            assert container["resources"]["requests"].keys() == {"cpu", "memory"}
            assert "memory" in container["resources"]["limits"]


def test_no_pod_gets_a_token_for_the_api_of_kubernetes() -> None:
    assert {each["spec"].get("automountServiceAccountToken") for each in templates()} == {False}


def test_a_worker_may_use_all_the_memory_that_its_own_limits_allow() -> None:
    settings = Settings()
    program_bytes = 150 << 20
    requests = settings.frame_bytes_in_flight_max + settings.frame_bytes_max + RECORDS_BYTES_MAX
    responses = 2 * settings.frame_bytes_in_flight_max + settings.fetch_bytes_max + settings.read_overshoot_bytes
    others = settings.tier_cache_bytes + settings.compaction_keys_bytes_max + CONSOLE_BYTES_MAX + program_bytes
    workers = [each for pod in templates() for each in pod["spec"]["containers"] if "9644" in str(each.get("ports"))]
    assert len(workers) > 2
    for each in workers:
        limit = parse_size_bytes(each["resources"]["limits"]["memory"])
        assert limit > requests + responses + others + limit // RECENT_SHARE


def test_pods_can_read_their_secrets_and_have_this_version() -> None:
    for template in templates():
        assert "volumes" not in template["spec"] or "fsGroup" in template["spec"]["securityContext"]
        name, _, tag = template["spec"]["containers"][0]["image"].partition(":")
        assert tag == __version__ or not name.endswith("redbroker")


def test_each_combination_can_replace_the_files_of_earlier_versions() -> None:
    """tests/interface/deployment.txt has their fields."""
    lines = (ROOT / "tests" / "interface" / "deployment.txt").read_text().splitlines()
    earlier = {line.partition(" ")[2] for line in lines if line.startswith("kubernetes")}
    own_volumes = [each for each in build(PRODUCTION) if "volumeClaimTemplates" in each.get("spec", {})]
    found = {line for each in everything() if each not in own_volumes for line in unchangeable(each)}
    assert found <= earlier
    assert sum("volumeClaimTemplates [" in line for line in found) == 2


def test_pods_stop_one_at_a_time() -> None:
    for each in everything():
        if each["kind"] == "StatefulSet":
            budget = one(package("voters-open"), "PodDisruptionBudget", each["metadata"]["name"])
            assert budget["spec"] == {"maxUnavailable": 1, "selector": each["spec"]["selector"]}
            assert each["spec"]["minReadySeconds"] > 0


def test_copies_have_the_same_options_as_in_compose() -> None:
    compose = yaml.safe_load((ROOT / "deploy" / "quorum.yml").read_text())["services"]["valkey-1"]["command"].split()
    [copy] = one(package("voters-open"), "StatefulSet", "valkey")["spec"]["template"]["spec"]["containers"]
    assert set(compose) ^ set(" ".join(copy["command"] + copy["args"]).split()) == {"512mb", "$(MAXMEMORY)"}


def test_the_autoscaler_alone_decides_the_number_of_workers() -> None:
    resources = build(PRODUCTION)
    target = one(resources, "HorizontalPodAutoscaler", "redbroker")["spec"]["scaleTargetRef"]
    assert "replicas" not in one(resources, target["kind"], target["name"])["spec"]


@pytest.mark.parametrize(
    ("folders", "fix"),
    [
        ("workers-secure autoscaling outside", "remove-autoscaling"),
        ("workers-open outside", "use-workers-secure-or-voters-secure"),
        ("voters-open outside", "use-workers-secure-or-voters-secure"),
        ("voters-open monitoring-secure", "use-workers-secure-or-voters-secure"),
        ("workers-secure monitoring", "use-monitoring-secure"),
        ("voters-secure monitoring", "use-monitoring-secure"),
    ],
)
def test_kustomize_rejects_options_that_would_not_work(folders: str, fix: str) -> None:
    with pytest.raises(ValueError, match=fix):
        package(*folders.split())


def test_the_objects_that_reject_options_are_not_applied() -> None:
    assert not [each for each in everything() if each["kind"] == "ConfigMap"]


def test_the_example_for_production_changes_all_workloads_and_loses_nothing() -> None:
    resources = build(PRODUCTION)
    pods = {
        each["metadata"]["name"]: each["spec"]["template"] for each in resources if "template" in each.get("spec", {})
    }
    assert pods.keys() == {"redbroker", "valkey", "voter", "cluster-init"}
    for pod in pods.values():
        assert pod["spec"]["tolerations"] and pod["spec"]["imagePullSecrets"]
        assert pod["spec"]["containers"][0]["image"].startswith("registry.example.com/")
    for name in ("redbroker", "valkey", "voter"):
        spread = {each["topologyKey"]: each for each in pods[name]["spec"]["topologySpreadConstraints"]}
        assert spread.keys() == {"kubernetes.io/hostname", "topology.kubernetes.io/zone"}
        for each in spread.values():
            own = {key: pods[name]["metadata"]["labels"][key] for key in each.get("matchLabelKeys", ())}
            selector = {"matchLabels": each["labelSelector"]["matchLabels"] | own}
            assert [other for other, pod in pods.items() if selects(selector, pod["metadata"]["labels"])] == [name]
    for name, size in (("valkey", "50Gi"), ("voter", "1Gi")):
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}
        claims = one(resources, "StatefulSet", name)["spec"]["volumeClaimTemplates"]
        assert claims == [{"metadata": {"name": "data"}, "spec": spec | {"storageClassName": "ssd"}}]
    unpatched = package("voters-secure", "monitoring-secure")
    for name in ("redbroker", "redbroker-apps"):
        monitor = one(resources, "PodMonitor", name)
        [endpoint] = one(unpatched, "PodMonitor", name)["spec"]["podMetricsEndpoints"]
        assert monitor["spec"]["podMetricsEndpoints"] == [endpoint | {"interval": "30s"}]
        assert monitor["metadata"]["labels"] == {"release": "kube-prometheus-stack"}


def test_keda_does_not_log_in_to_workers_without_logins() -> None:
    resources = build(SERVICE_WITHOUT_LOGINS)
    [trigger] = one(resources, "ScaledObject", "billing")["spec"]["triggers"]
    assert not {"tls", "sasl", "authenticationRef"} & {*trigger, *trigger["metadata"]}
    assert {each["kind"] for each in resources} == {"Deployment", "ScaledObject"}


def test_both_scalers_ask_about_the_workers_of_one_namespace() -> None:
    [of_kafka] = one(build(SERVICE_WITHOUT_LOGINS), "ScaledObject", "billing")["spec"]["triggers"]
    namespace = of_kafka["metadata"]["bootstrapServers"].split(".")[1]
    [of_prometheus] = one(read("kubernetes/service/keda-prometheus.yaml"), "ScaledObject", "billing")["spec"][
        "triggers"
    ]
    assert f'namespace="{namespace}"' in of_prometheus["metadata"]["query"]


def selects(selector: Any, labels: dict[str, str]) -> bool:
    expressions = selector.get("matchExpressions", ())
    assert all(each["operator"] == "In" for each in expressions)
    equal = selector.get("matchLabels", {}).items() <= labels.items()
    return equal and all(labels.get(each["key"]) in each["values"] for each in expressions)


def test_policies_allow_the_connections_of_the_manual_and_no_others() -> None:
    resources = build(PRODUCTION) + build(SERVICE)
    pods = {
        each["metadata"]["name"]: each["spec"]["template"]["metadata"]["labels"]
        for each in resources
        if "template" in each.get("spec", {})
    }
    pods |= {"own redis": {"app": "valkey"}}
    # The labels of the pod, and of its namespace if that is another one.
    sources: dict[str, Any] = {name: (labels, None) for name, labels in pods.items()}
    sources |= {"keda": ({}, {"redbroker/kafka": "true"}), "prometheus": ({}, {"redbroker/http": "true"})}
    sources |= {"same labels elsewhere": (pods["redbroker"] | pods["billing"], {})}

    def is_peer(peer: Any, labels: Any, namespace: Any) -> bool:
        [(kind, selector)] = peer.items()
        if kind == "podSelector":
            return namespace is None and selects(selector, labels)
        return selects(selector, namespace or {})

    def allowed(pod: str, port: int) -> set[str]:
        policies = [each["spec"] for each in resources if each["kind"] == "NetworkPolicy"]
        policies = [each for each in policies if selects(each["podSelector"], pods[pod])]
        rules = [rule for each in policies for rule in each["ingress"] if {"port": port} in rule["ports"]]
        if not policies or any("from" not in rule for rule in rules):
            return set(sources)
        peers = [peer for rule in rules for peer in rule["from"]]
        return {name for name, source in sources.items() if any(is_peer(peer, *source) for peer in peers)}

    assert allowed("redbroker", 9092) == {*pods, "keda"}
    assert allowed("redbroker", 9644) == {"prometheus"}
    assert allowed("valkey", 6379) == allowed("voter", 6400) == pods.keys() - {"own redis"}
    assert allowed("redbroker", 9094) == allowed("own redis", 26379) == allowed("billing", 8080) == set(sources)


def test_prometheus_gets_all_alerts_and_the_jobs_that_they_name() -> None:
    resources = build(PRODUCTION) + build(SERVICE)
    rules = (ROOT / "grafana" / "alerts.yml").read_text()
    assert one(resources, "PrometheusRule", "redbroker")["spec"] == yaml.safe_load(rules)
    for job, kind, name in (("redbroker", "StatefulSet", "redbroker"), ("redbroker-apps", "Deployment", "billing")):
        monitor = one(resources, "PodMonitor", job)["spec"]
        pod = one(resources, kind, name)["spec"]["template"]
        [endpoint] = monitor["podMetricsEndpoints"]
        assert selects(monitor["selector"], pod["metadata"]["labels"])
        assert endpoint["port"] in [each["name"] for each in pod["spec"]["containers"][0]["ports"]]
        assert {"targetLabel": "job", "replacement": job} in endpoint["relabelings"]
        assert f'job=\\"{job}\\"' in rules

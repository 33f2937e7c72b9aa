"""What installations name: programs, alerts, dashboards, and the objects in the files for Docker and Kubernetes.

A renamed volume would look like lost data.
"""

import json
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from grafana.__main__ import dashboard
from grafana.alerts import ALERTS
from grafana.installations import ONLY_INSTALLATION, WORKERS_NAMESPACE
from grafana.panels import DASHBOARDS

ROOT = Path(__file__).parents[2]
KUBERNETES_OBJECTS = (
    "workers-open/workers.yaml",
    "voters-open/copies.yaml",
    "voters-open/voters.yaml",
    "options/outside/services.yaml",
)


def deployment() -> Iterator[str]:
    """All lines."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    yield from (f"program {name}" for name in project["scripts"])
    yield from (f"extra redbroker[{name}]" for name in project["optional-dependencies"])
    yield from (f"alert {alert.name}" for alert in ALERTS)
    yield f"alert label {WORKERS_NAMESPACE}"
    yield f"recorded series {ONLY_INSTALLATION}"
    yield from (f"dashboard {dashboard(name)['uid']}" for name in DASHBOARDS)
    image = (ROOT / "workers" / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    yield from (
        f"image {each}" for each in re.findall(r"REDBROKER_\w+=\S+|^(?:USER|EXPOSE|ENTRYPOINT|CMD) .*", image, re.M)
    )
    folders = (path.parent.relative_to(ROOT) for path in (ROOT / "deploy" / "kubernetes").rglob("kustomization.yaml"))
    yield from (f"kustomization {folder}" for folder in folders)
    for path in [ROOT / "docker-compose.yml", *(ROOT / "deploy").iterdir()]:
        if path.suffix in (".yml", ".yaml"):
            yield from (f"{path.name} {each}" for each in _objects(path.read_text()))
    for name in KUBERNETES_OBJECTS:
        yield from (f"kubernetes {each}" for each in _objects((ROOT / "deploy" / "kubernetes" / name).read_text()))


def _objects(text: str) -> Iterator[str]:
    yield from (f"variable {name}" for name in re.findall(r"\$\{(\w+)", text))
    for document in yaml.safe_load_all(text):
        for kind in ("services", "volumes", "secrets"):
            yield from (f"{kind} {name}" for name in document.get(kind) or ())
        for name, service in (document.get("services") or {}).items():
            mounted = [each for each in service.get("volumes", ()) if not str(each).startswith(".")]
            yield from (f"services {name} {each}" for each in [*mounted, *service.get("ports", ())])
        if "kind" in document:
            yield f"{document['kind']} {document['metadata']['name']}"
            claims = document.get("spec", {}).get("volumeClaimTemplates", ())
            yield from (f"{document['metadata']['name']} claim {each['metadata']['name']}" for each in claims)
            yield from unchangeable(document)


def unchangeable(resource: Any) -> Iterator[str]:
    """What Kubernetes rejects in an update, and the selectors that must find old and new pods during one."""
    fields = {
        "StatefulSet": ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"),
        "Service": ("selector", "clusterIP"),
        "PodDisruptionBudget": ("selector",),
    }
    for field in fields.get(resource["kind"], ()):
        value = json.dumps(resource["spec"].get(field), sort_keys=True, separators=(",", ":"))
        yield f"{resource['kind']} {resource['metadata']['name']} {field} {value}"

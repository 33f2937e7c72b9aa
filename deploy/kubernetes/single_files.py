"""Generate deploy/kubernetes*.yaml, for `kubectl apply -f`: `python -m deploy.kubernetes.single_files`.

A test fails if one is out of date.
"""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import yaml

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
KUSTOMIZE = shutil.which("kustomize", path=f"{ROOT}/.venv/kubernetes/bin{os.pathsep}{os.environ.get('PATH', '')}")
NO_KUSTOMIZE = "Kustomize is not installed; fix: run .ci/kubernetes"
GENERATED = "# Generated from deploy/kubernetes, which is easier to change and has more: docs/guides/kubernetes.md\n#\n"
COMMENTS = {
    "kubernetes.yaml": """\
# Three workers that use the Redis at valkey:6379, without logins.
""",
    "kubernetes-secure.yaml": """\
# kubernetes.yaml with TLS, logins and ACLs. It needs secrets: docs/guides/kubernetes.md#tls-and-passwords
""",
    "kubernetes-quorum.yaml": """\
# Three copies and three voters for the workers of kubernetes.yaml. Always run both commands:
#
#   kubectl apply -f deploy/kubernetes-quorum.yaml -f deploy/kubernetes.yaml
#   kubectl set env statefulset/redbroker REDBROKER_REPLICAS- \\
#       REDBROKER_STORAGE_URL=redis+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
""",
    "kubernetes-outside.yaml": """\
# A load balancer for each worker of kubernetes-secure.yaml. Then use kubernetes-outside-patch.yaml.
""",
    "kubernetes-outside-patch.yaml": """\
# A second listener for kubernetes-outside.yaml. Replace example.com by your domain, and run:
#
#   kubectl patch statefulset redbroker --patch-file deploy/kubernetes-outside-patch.yaml
""",
}


def build(kustomization: str) -> list[Any]:
    """Return the objects of a kustomization.yaml that lies beside this repository, in the folder `redbroker`."""
    if KUSTOMIZE is None:
        raise SystemExit(NO_KUSTOMIZE)
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "redbroker").symlink_to(ROOT)
        (Path(folder) / "kustomization.yaml").write_text(kustomization)
        done = subprocess.run([KUSTOMIZE, "build", folder], capture_output=True, text=True, timeout=60)
    if done.returncode or done.stderr:
        raise ValueError(done.stderr)
    return list(yaml.load_all(done.stdout, getattr(yaml, "CSafeLoader", yaml.SafeLoader)))


def package(setup: str, *options: str) -> list[Any]:
    """Return the objects of a folder with some options."""
    here = "redbroker/deploy/kubernetes"
    return build(f"resources: [{here}/{setup}]\ncomponents: {[f'{here}/options/{each}' for each in options]}")


def files() -> dict[Path, str]:
    """The generated files and their text."""
    outside = package("workers-secure", "outside")
    [workers] = (each for each in outside if each["kind"] == "StatefulSet")
    variables = {
        each["name"]: each.get("value") for each in workers["spec"]["template"]["spec"]["containers"][0]["env"]
    }
    listeners = variables["REDBROKER_LISTENERS"].replace("$(DOMAIN)", variables["DOMAIN"])
    container = {"name": "worker", "env": [{"name": "REDBROKER_LISTENERS", "value": listeners}]}
    voters = package("voters")
    objects = {
        "kubernetes.yaml": package("workers"),
        "kubernetes-secure.yaml": package("workers-secure"),
        "kubernetes-quorum.yaml": [each for each in voters if not each["metadata"]["name"].startswith("redbroker")],
        "kubernetes-outside.yaml": [each for each in outside if each["metadata"]["name"].endswith("-outside")],
        "kubernetes-outside-patch.yaml": [{"spec": {"template": {"spec": {"containers": [container]}}}}],
    }
    return {
        HERE.parent / name: GENERATED + COMMENTS[name] + yaml.safe_dump_all(found, default_flow_style=None, width=100)
        for name, found in objects.items()
    }


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)

"""A real control plane accepts each installation of the manual, and creates all its pods.

Each namespace enforces the pod security standard "restricted", and has a ResourceQuota.
"""

import base64
import itertools
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.control_plane import Shell, run_control_plane
from tests.support.kubernetes import MANUAL, PRODUCTION, ROOT, WITH_OWN_REDIS, WITH_VOTERS, one
from tests.support.servers import wait_until
from tests.system.earlier.releases import LAST_RELEASE

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.needs("openssl")]

SCHEMAS = ROOT / ".venv" / "kubernetes" / "schemas"
QUOTA = "requests.cpu=40,requests.memory=80Gi,limits.memory=120Gi"
NAMESPACES = (f"shop-{number}" for number in itertools.count())


def write_kustomization(resources: str, components: str = "") -> str:
    """Return a kustomization.yaml with these folders of deploy/kubernetes."""
    folders = {"resources": resources.split(), "components": components.split()}
    return yaml.safe_dump(
        {field: [f"redbroker/deploy/kubernetes/{name}" for name in names] for field, names in folders.items()}
    )


INSTALLATIONS = {
    "first": WITH_VOTERS,
    "production": PRODUCTION,
    "own-redis": WITH_OWN_REDIS,
    "workers": write_kustomization(
        "workers-open service", "options/monitoring options/network-policy options/autoscaling"
    ),
    "voters": write_kustomization("voters-open service", "service/voters-open options/monitoring"),
    "voters-secure": write_kustomization("voters-secure service", "service/voters-secure options/outside"),
}


def find_script(page: str, words: str) -> str:
    """Return the last block of commands that has these words."""
    return [block for block in re.findall(r"^```sh\n(.*?)^```", page, re.M | re.S) if words in block][-1]


UPDATE = find_script(MANUAL, "kubectl delete job")


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    if not SCHEMAS.exists():
        subprocess.run([ROOT / ".ci" / "kubernetes"], check=True, timeout=600)
    with run_control_plane(tmp_path_factory.mktemp("kubernetes")) as shell:
        shell.run(f"kubectl create -f {SCHEMAS}; kubectl wait --for=condition=Established crd --all")
        yield shell


@pytest.fixture(scope="module")
def last_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("release")
    archive = subprocess.run(["git", "archive", LAST_RELEASE, "deploy"], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


@pytest.fixture
def shell(admin: Shell, tmp_path: Path) -> Shell:
    """A user in a new namespace."""
    shell = Shell(tmp_path, admin.kubeconfig.read_text())
    namespace = next(NAMESPACES)
    shell.run(f"""
        kubectl create namespace {namespace}
        kubectl config set-context --current --namespace={namespace}
        kubectl label namespace {namespace} pod-security.kubernetes.io/enforce=restricted
    """)
    return shell


def set_quota(shell: Shell, limits: str = QUOTA) -> None:
    """Create a quota, and wait until it is enforced."""
    shell.run(f"kubectl create quota compute --hard {limits}")
    wait_until(lambda: shell.get("quota")[0]["status"].get("used"), timeout_s=60, what="the quota is enforced")


def prepare(shell: Shell, clone: Path, kustomization: str) -> None:
    """Put a clone and a kustomization.yaml into the user's folder."""
    (shell.folder / "redbroker").unlink(missing_ok=True)
    (shell.folder / "redbroker").symlink_to(clone)
    (shell.folder / "kustomization.yaml").write_text(kustomization.replace("namespace: shop\n", ""))


def list_incomplete_workloads(shell: Shell) -> list[str]:
    """Return the workloads that lack pods of their latest template."""
    names = []
    for workload in shell.get("statefulsets,deployments,jobs"):
        name = workload["metadata"]["name"]
        status = workload["status"]
        if workload["kind"] == "Job":
            is_complete = status.get("active") == 1
        else:
            is_current = status.get("observedGeneration") == workload["metadata"]["generation"]
            is_complete = is_current and status.get("updatedReplicas") == (1 if name == "billing" else 3)
        if not is_complete:
            names.append(name)
    return names


def wait_for_pods(shell: Shell) -> None:
    try:
        wait_until(lambda: not list_incomplete_workloads(shell), timeout_s=60)
    except AssertionError:
        reasons = {event["message"] for event in shell.get("events") if event["type"] == "Warning"}
        pytest.fail(f"{list_incomplete_workloads(shell)} lack pods: {reasons}")


def replace_pods(shell: Shell) -> None:
    """Finish a rolling update. Without nodes no pod gets ready, so Kubernetes would wait for ever."""
    shell.run("kubectl delete pods -l apps.kubernetes.io/pod-index --wait=false")


@pytest.mark.parametrize("name", INSTALLATIONS)
def test_a_new_installation_gets_all_pods(shell: Shell, name: str) -> None:
    set_quota(shell)
    prepare(shell, ROOT, INSTALLATIONS[name])
    shell.run("kubectl apply -k .")
    wait_for_pods(shell)


@pytest.mark.parametrize("name", INSTALLATIONS)
def test_an_update_of_the_last_release_gets_all_pods(shell: Shell, last_release: Path, name: str) -> None:
    set_quota(shell)
    prepare(shell, last_release, INSTALLATIONS[name].replace("-open", ""))  # the upgrade step
    shell.run("kubectl apply -k .")
    prepare(shell, ROOT, INSTALLATIONS[name])
    shell.run(UPDATE)
    replace_pods(shell)
    wait_for_pods(shell)


def test_the_quota_rejects_a_job_without_resources(shell: Shell) -> None:
    """This shows that the other tests can fail."""
    commit = "00e529e4"  # its job asks for no CPU and memory
    set_quota(shell)
    manifests = shell.run(f"git -C {ROOT} show {commit}:deploy/kubernetes-quorum.yaml")
    shell.run("kubectl apply -f -", manifests)
    wait_until(lambda: "failed quota" in str(shell.get("events")), what="the quota rejects a pod")
    wait_until(lambda: list_incomplete_workloads(shell) == ["cluster-init"], what="only the job has no pod")


def test_cpu_limits_pass_a_quota_that_requires_them(shell: Shell) -> None:
    set_quota(shell, f"{QUOTA},limits.cpu=40")
    prepare(shell, ROOT, write_kustomization("voters-secure service", "service/voters-secure options/cpu-limits"))
    shell.run("kubectl apply -k .")
    wait_for_pods(shell)


def test_kubectl_shows_the_progress_of_an_update(shell: Shell) -> None:
    prepare(shell, ROOT, WITH_VOTERS)
    shell.run(UPDATE)
    command, _ = find_script(MANUAL, "rollout status").splitlines()
    assert shell.run(f"{command} --watch=false").count("Waiting for") == 3


@pytest.mark.parametrize("setup", ["voters-open", "voters-secure"])
def test_pods_are_paused_for_a_restore_and_resumed(shell: Shell, setup: str) -> None:
    set_quota(shell)
    templates = []
    for components in ("", "options/pause-workers options/pause-copies", ""):
        prepare(shell, ROOT, write_kustomization(setup, components))
        shell.run(find_script(MANUAL, "# for pause-workers"))
        wait_for_pods(shell)
        paused_pods = [pod for pod in shell.get("pods") if "sleep 365d" in str(pod["spec"])]
        assert len(paused_pods) == (6 if components else 0)
        assert "Probe" not in str([pod["spec"] for pod in paused_pods])
        templates.append([workload["spec"]["template"] for workload in shell.get("statefulsets")])
    assert templates[0] == templates[2]


def read_secret(shell: Shell, name: str) -> dict[str, bytes]:
    encoded = one(shell.get("secrets"), "Secret", name)["data"]
    return {key: base64.b64decode(value) for key, value in encoded.items()}


def test_the_manual_creates_the_secrets_that_pods_mount(shell: Shell) -> None:
    prepare(shell, ROOT, INSTALLATIONS["voters-secure"])
    commands = find_script(MANUAL, "secrets.sh").splitlines()
    shell.run("\n".join(command for command in commands if "secret" in command))
    passwords = read_secret(shell, "redbroker")
    assert all(re.fullmatch(rb"[0-9a-f]{48}", password) for password in passwords.values())
    for resource in yaml.safe_load_all(shell.run("kubectl kustomize .")):
        pod = resource.get("spec", {}).get("template", {}).get("spec", {})
        for volume in pod.get("volumes", ()):
            [mount] = (mount for mount in pod["containers"][0]["volumeMounts"] if mount["name"] == volume["name"])
            used_files = re.findall(rf"{mount['mountPath']}/([\w.-]+)", str(pod))
            assert set(used_files) <= read_secret(shell, volume["secret"]["secretName"]).keys()


def test_the_manual_removes_the_line_break_of_a_token(shell: Shell) -> None:
    shell.run("echo 0123 >metrics-token; kubectl create secret generic redbroker --from-file=metrics-token")
    shell.run("""kubectl patch secret redbroker -p 'stringData: {redis-password: other}'""")
    shell.run(find_script(MANUAL, "kubectl patch secret"))
    assert read_secret(shell, "redbroker") == {"metrics-token": b"0123", "redis-password": b"other"}

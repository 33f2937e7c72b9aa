"""The manual's commands for Kubernetes and Docker Compose name what exists, in each setup that it offers."""

import functools
import re
from typing import Any

import pytest
import yaml

from tests.support.kubernetes import ROOT, needs_kustomize, one, package

pytestmark = pytest.mark.slow


PAGES = [page.read_text().replace("\\\n", "") for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]]
SETUPS = ("workers-open", "workers-secure", "voters-open", "voters-secure")
NEEDS_VOTERS = re.compile(r"\b(valkey|voter|cluster-init)\b")
build_setup = functools.cache(package)


def find_commands(program: str) -> list[str]:
    """Return each command of the manual that begins with `program`, without its comment."""
    return [command.strip() for page in PAGES for command in re.findall(rf"(?:^ *|`)({program} [^`#\n]+)", page, re.M)]


def list_pods(resources: list[Any]) -> dict[str, Any]:
    """Return the template of each pod of a StatefulSet, by the name of the pod."""
    return {
        f"{resource['metadata']['name']}-{number}": resource["spec"]["template"]
        for resource in resources
        if resource["kind"] == "StatefulSet"
        for number in range(resource["spec"]["replicas"])
    }


def check_exec(container: Any, command: str) -> None:
    """Check that a container has the program, the files and the address that a command needs."""
    if command.startswith("redbroker "):
        assert container["image"].startswith("redbroker:")
        assert "REDBROKER_STORAGE_URL" in [variable["name"] for variable in container["env"]]
    if "valkey-cli" in command:
        assert container["image"].startswith("valkey/")
    mounts = [mount["mountPath"] for mount in container.get("volumeMounts", ())]
    assert set(re.findall(r"(?<= )(/[\w/-]+)/[\w.-]+", command)) <= set(mounts)


def check_kubectl(resources: list[Any], command: str) -> None:
    pods = list_pods(resources)
    match [word for word in command.split()[1:] if word != "-it"]:
        case ["exec", pod, "--", *words]:
            check_exec(pods[pod]["spec"]["containers"][0], " ".join(words))
        case ["cp", *paths]:
            [(pod, path)] = (path.split(":") for path in paths if ":" in path)
            check_exec(pods[pod]["spec"]["containers"][0], f"tar {path}")
        case ["port-forward", pod, *ports]:
            assert set(ports) <= {str(port["containerPort"]) for port in pods[pod]["spec"]["containers"][0]["ports"]}
        case ["rollout" | "apply", _, "statefulset", *names]:
            assert all(one(resources, "StatefulSet", name) for name in names)
        case ["delete", "job", name, *_]:
            assert one(resources, "Job", name)
        case ["delete", "pods", "-l", selector]:
            label, value = selector.split("=")
            assert value in [pod["metadata"]["labels"].get(label) for pod in pods.values()]
        case ["create", "secret", "generic", name, _]:
            assert f"'{name}'" in str(build_setup("voters-secure"))
        case ["apply", "-k", "."] | ["apply", "-f"] | ["apply"] | ["port-forward"] | ["get", "services"]:
            pass  # they name nothing
        case ["create", "namespace", "shop"] | ["config", "set-context", "--current", "--namespace=shop"]:
            pass
        case _:
            pytest.fail(f"this test cannot check the command: {command}")


@needs_kustomize
@pytest.mark.parametrize("setup", SETUPS)
def test_kubectl_commands_fit_each_setup(setup: str) -> None:
    resources = build_setup(setup)
    commands = find_commands("kubectl")
    assert len(commands) > 20
    for command in commands:
        if NEEDS_VOTERS.search(command) and not setup.startswith("voters"):
            continue
        if "valkey-cli" in command and ("--tls" in command) != setup.endswith("-secure"):
            continue  # the manual has one command for each
        check_kubectl(resources, command)


def read_compose_services(files: list[str]) -> set[str]:
    """Return the services of Compose files, each of which must have an image or a build in one of them."""
    images: dict[str, object] = {}
    for file in files:
        for name, service in yaml.safe_load((ROOT / file).read_text())["services"].items():
            images[name] = service.get("image") or service.get("build") or images.get(name)
    assert all(images.values())
    return set(images)


def test_compose_commands_fit_each_setup() -> None:
    setups = [files.split(":") for page in PAGES for files in re.findall(r"COMPOSE_FILE=([\w./:-]+)", page)]
    # A setup that only -f can select would be lost by the next command without -f.
    assert {files[-1] for files in setups} == {f"deploy/{path.name}" for path in (ROOT / "deploy").glob("*.yml")}
    commands = find_commands("docker compose")
    assert commands
    for command in commands:
        named_files = re.findall(r"-f (\S+)", command)
        assert not named_files or named_files in setups
        named_services = re.findall(r" ([a-z]+-\d)\b", command)
        for files in [named_files] if named_files else [["docker-compose.yml"], *setups]:
            assert set(named_services) <= read_compose_services(files)

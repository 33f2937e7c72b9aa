"""Runs the pods of Kubernetes objects as processes of this machine: `Namespace`.

Each container has its own command and environment. Only addresses and folders are replaced: all pods share this host,
so a port of a pod is another one here.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.servers import free_port, valkey_binary, wait_until
from tests.support.warm_python import surroundings

ROOT = Path(__file__).parents[2]
MANUAL = (ROOT / "docs" / "guides" / "kubernetes.md").read_text()
WITH_VOTERS, PRODUCTION, WITH_OWN_REDIS, SERVICE = re.findall(r"^```yaml\n(.*?)^```", MANUAL, re.M | re.S)
SERVICE_WITHOUT_LOGINS = SERVICE.replace("voters-secure", "voters-open")
KUSTOMIZE = shutil.which("kustomize", path=f"{ROOT}/.venv/kubernetes/bin{os.pathsep}{os.environ.get('PATH', '')}")
needs_kustomize = pytest.mark.needs(KUSTOMIZE or "kustomize")
PYTHON_PROGRAMS = {"redbroker": (sys.executable, "-m", "redbroker"), "python": (sys.executable,)}


def with_python_of_test(variables: Mapping[str, str]) -> dict[str, str]:
    """Return these variables with the test's settings of Python. Only then can a program be a fork."""
    own_settings, _ = surroundings(variables)
    test_settings, _ = surroundings(os.environ)
    others = {name: value for name, value in variables.items() if name not in own_settings}
    return others | test_settings


def image() -> tuple[dict[str, str], list[str], list[str]]:
    """Return the variables, the entry point and the arguments of the Dockerfile."""
    last = (ROOT / "workers" / "Dockerfile").read_text().replace("\\\n", " ").split("\nFROM ")[-1]
    words = {name: rest for name, _, rest in (line.partition(" ") for line in last.splitlines())}
    variables = dict(each.split("=", 1) for each in shlex.split(words["ENV"]) if not each.startswith("PATH="))
    return variables, json.loads(words["ENTRYPOINT"]), json.loads(words["CMD"])


def service_links(services: Sequence[Any]) -> dict[str, str]:
    """Return the variables that Kubernetes adds to each pod for the Services of its namespace."""
    links = {}
    for number, service in enumerate(each for each in services if each["spec"].get("clusterIP") != "None"):
        name = service["metadata"]["name"].upper().replace("-", "_")
        ports = service["spec"]["ports"]
        host = f"10.96.0.{number + 10}"
        links |= {f"{name}_SERVICE_HOST": host, f"{name}_SERVICE_PORT": str(ports[0]["port"])}
        links[f"{name}_PORT"] = f"tcp://{host}:{ports[0]['port']}"
        for port in ports:
            tcp = f"{name}_PORT_{port['port']}_TCP"
            value = str(port["port"])
            links |= {f"{name}_SERVICE_PORT_{port['name'].upper()}": value, tcp: f"tcp://{host}:{value}"}
            links |= {f"{tcp}_PROTO": "tcp", f"{tcp}_PORT": value, f"{tcp}_ADDR": host}
    return links


def expanded(text: str, variables: Mapping[str, str]) -> str:
    """Replace each $(NAME). Raises KeyError where Kubernetes would leave it as it is."""
    return re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], text)


class Pod:
    """A pod with one container, which is a process here."""

    def __init__(self, namespace: Namespace, name: str, controller: Any) -> None:
        template = controller["spec"]["template"]
        [self.container] = template["spec"]["containers"]
        self.name = name
        self.service = controller["spec"].get("serviceName")
        self.labels = template.get("metadata", {}).get("labels", {}) | {
            "statefulset.kubernetes.io/pod-name": name,
            "apps.kubernetes.io/pod-index": name.rpartition("-")[2],
        }
        self.ports: dict[int, int] = defaultdict(free_port)  # on this machine
        for port in self.container.get("ports", []):
            self.ports[port["containerPort"]]  # for `here`
        self._namespace = namespace
        self._folder = namespace.folder / name
        (self._folder / "bin").mkdir(parents=True)
        self._write_programs()
        self._volumes = {each["name"]: each["secret"] for each in template["spec"].get("volumes", [])}
        self._process: subprocess.Popen[bytes] | None = None

    def _write_programs(self) -> None:
        """The programs of the Valkey image, and what a worker takes as its default port."""
        (self._folder / "bin" / "valkey-server").symlink_to(self._namespace.server)
        (self._folder / "bin" / "valkey-cli").write_text(f'#!/bin/sh\nexec redis-cli -p {self.ports[6379]} "$@"\n')
        (self._folder / "bin" / "valkey-cli").chmod(0o755)
        (self._folder / "defaults.toml").write_text(f"port = {self.ports[9092]}\n")

    def run(self, *words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Run another command in the container, or its own one until it ends."""
        return subprocess.run(**self._command(*words), input=text, text=True, capture_output=True, timeout=60)

    def start(self, *more: str) -> None:
        """Start the container. `more` has the port, if it is the default of the program."""
        command = self._command()
        command["args"] += more
        with (self._folder / "log").open("wb") as log:
            self._process = subprocess.Popen(**command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def wait(self, probe: str) -> None:
        """Return when a probe succeeds. Each attempt costs a process or a TLS handshake."""
        try:
            wait_until(lambda: self.probe(probe) or time.sleep(0.2), what=f"{probe} of {self.name}")
        except AssertionError as error:
            raise AssertionError(f"{error}:\n{(self._folder / 'log').read_text()[-4000:]}") from None

    def probe(self, name: str) -> bool:
        """Whether a probe succeeds."""
        probe = self.container[name]
        if "exec" in probe:
            return self.run(*probe["exec"]["command"]).returncode == 0
        how = probe.get("httpGet") or probe["tcpSocket"]
        [port] = (self.ports[each["containerPort"]] for each in self.container["ports"] if each["name"] == how["port"])
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            if "path" not in how:
                return True
            url = f"{how.get('scheme', 'HTTP').lower()}://127.0.0.1:{port}{how['path']}"
            unverified = ssl._create_unverified_context()
            with urllib.request.urlopen(url, timeout=probe.get("timeoutSeconds", 1), context=unverified) as reply:
                return bool(reply.status == 200)
        return False

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self._process
        self._process.send_signal(signal.SIGTERM)
        return self._process.wait(20)

    def kill(self) -> None:
        """Kill the process."""
        if self._process:
            self._process.kill()
            self._process.wait()

    def _command(self, *words: str) -> dict[str, Any]:
        variables, entrypoint, arguments = image()
        ours = "redbroker:" in self.container["image"]
        if "command" in self.container:
            entrypoint = self.container["command"]
            arguments = []
        given = self._variables()
        words = words or tuple(expanded(word, given) for word in (*entrypoint, *self.container.get("args", arguments)))
        env = {name: self.here(value) for name, value in {**(variables if ours else {}), **given}.items()}
        path = f"{self._folder / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        env |= {"PATH": path, "REDBROKER_CONFIG": str(self._folder / "defaults.toml")}
        if self._namespace.forks and words[0] in PYTHON_PROGRAMS:
            words = (*PYTHON_PROGRAMS[words[0]], *words[1:])
            env = with_python_of_test(env)
        return {"args": [self.here(word) for word in words], "env": env, "cwd": ROOT}

    def _variables(self) -> dict[str, str]:
        """Return the variables that Kubernetes sets. The file overrides those of Services."""
        found = dict(self._namespace.links)
        for source in self.container.get("envFrom", []):
            reference = source.get("secretRef") or source["configMapRef"]
            if not reference.get("optional") or reference["name"] in self._namespace.stored:
                found |= self._namespace.stored[reference["name"]]
        for variable in self.container.get("env", []):
            value = variable.get("value") or self._field(variable["valueFrom"]["fieldRef"]["fieldPath"])
            found[variable["name"]] = expanded(value, found)
        return found

    def _field(self, path: str) -> str:
        fields = {f"metadata.labels['{name}']": value for name, value in self.labels.items()}
        node_number = int(self.labels["apps.kubernetes.io/pod-index"]) % self._namespace.node_count
        fields["spec.nodeName"] = f"node-{node_number}"
        return str({"metadata.name": self.name, "metadata.namespace": self._namespace.name, **fields}[path])

    def here(self, text: str) -> str:
        """Replace the addresses and folders of the pod by those on this machine."""
        for mount in self.container.get("volumeMounts", []):
            folder = self._secret(mount["name"]) if mount["name"] in self._volumes else self._folder
            text = re.sub(rf"{mount['mountPath']}(?![\w-])", str(folder), text)
        if text.isdigit():
            return str(self.ports.get(int(text), text))  # only 9644 of the image
        text = re.sub(r"(?<=tls-port )\d+", lambda found: self.here(found[0]), text)
        text = re.sub(r"[\w.-]+:\d+\b", lambda found: self._namespace.address(found[0], self), text)
        return text.replace("0.0.0.0", "127.0.0.1")

    def _secret(self, volume: str) -> Path:
        """Return the folder with the files that the pod gets of a Secret."""
        folder = self._folder / volume
        source = self._volumes[volume]
        if not folder.exists():
            folder.mkdir()
            stored = self._namespace.stored[source["secretName"]]
            for item in source.get("items") or [{"key": key, "path": key} for key in stored]:
                (folder / item["path"]).write_text(stored[item["key"]])
        return folder


class Namespace:
    """The pods of some objects, by name."""

    def __init__(
        self,
        folder: Path,
        resources: Sequence[Any],
        stored: Mapping[str, Mapping[str, str]] | None = None,
        hosts: Mapping[str, str] | None = None,
        server: str | None = None,
        *,
        forks: bool = False,
    ) -> None:
        """`stored` has the Secrets and ConfigMaps, `hosts` the addresses of servers outside, and `server` is Valkey.

        With `forks`, Python programs start faster, but with the settings of Python that the test has.
        """
        self.forks = forks
        self.name = "shop"
        self.node_count = 3
        self.folder = folder
        self.stored = stored or {}
        self.hosts = dict(hosts or {})
        self.server = server or valkey_binary()
        self.names: set[str] = set()  # those that were resolved
        self._services = {each["metadata"]["name"]: each for each in resources if each["kind"] == "Service"}
        self.links = service_links(list(self._services.values()))
        self.pods: dict[str, Pod] = {}
        for each in resources:
            name = each["metadata"]["name"]
            if each["kind"] == "Job":
                self.pods[name] = Pod(self, name, each)
            elif each["kind"] in ("StatefulSet", "Deployment"):
                names = [f"{name}-{number}" for number in range(each["spec"].get("replicas", 3))]  # or an autoscaler
                self.pods |= {pod: Pod(self, pod, each) for pod in names}

    def replicas(self, name: str) -> list[Pod]:
        """Return the pods of a StatefulSet or Deployment."""
        return [pod for pod in self.pods.values() if pod.name.rpartition("-")[0] == name]

    def address(self, address: str, asking: Pod | None = None) -> str:
        """Return the address on this machine for one in the namespace. Raises KeyError if DNS does not know it."""
        if known := self.hosts.get(address):
            return known
        host, _, port = address.rpartition(":")
        if re.fullmatch(r"[\d.]+", host):
            return f"127.0.0.1:{asking.ports[int(port)]}" if asking and host == "0.0.0.0" else address
        self.names.add(host)
        *pod, service = host.removesuffix(f".{self.name}.svc.cluster.local").split(".")
        selector = self._services[service]["spec"]["selector"].items()
        selected = {each.name: each for each in self.pods.values() if selector <= each.labels.items()}
        assert not pod or selected[pod[0]].service == service
        return f"localhost:{(selected[pod[0]] if pod else next(iter(selected.values()))).ports[int(port)]}"

    def close(self) -> None:
        """Kill all processes."""
        for pod in self.pods.values():
            pod.kill()


def build(kustomization: str) -> list[Any]:
    """Return the objects of a kustomization.yaml that lies beside this repository, in the folder `redbroker`."""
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


def read(*files: str) -> list[Any]:
    """Return the objects in files of `deploy`."""
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    return [resource for file in files for resource in yaml.load_all((ROOT / "deploy" / file).read_text(), loader)]


def one(resources: Sequence[Any], kind: str, name: str) -> Any:
    """Return an object."""
    [found] = (each for each in resources if (each["kind"], each["metadata"]["name"]) == (kind, name))
    return found

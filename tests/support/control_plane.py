"""A real Kubernetes control plane on 127.0.0.1. It admits objects and creates pods, but has no node that runs them."""

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support.certificates import Authority
from tests.support.servers import free_port, wait_until
from tests.support.tools import need

TOOLS = Path(__file__).parents[2] / ".venv" / "kubernetes-api"
PACKAGES = ("etcd", "kubernetes-server=1.34", "kubernetes-client=1.34")
CONTROLLERS = "deployment,horizontalpodautoscaling,job,replicaset,resourcequota,serviceaccount,statefulset"


class Shell:
    """Runs commands in a folder, with a kubeconfig of its own."""

    def __init__(self, folder: Path, kubeconfig: str) -> None:
        self.folder = folder
        self.kubeconfig = folder / "kubeconfig"
        self.kubeconfig.write_text(kubeconfig)

    def attempt(self, script: str, text: str = "") -> subprocess.CompletedProcess[str]:
        """Run a script until its first error, with `text` as its input."""
        variables = {
            "PATH": f"{TOOLS / 'bin'}:{os.environ['PATH']}",
            "HOME": str(self.folder),
            "KUBECONFIG": str(self.kubeconfig),
        }
        command = ["sh", "-ec", script]
        return subprocess.run(
            command, cwd=self.folder, env=variables, input=text, text=True, capture_output=True, timeout=120
        )

    def run(self, script: str, text: str = "") -> str:
        """Return the output of a script, which must succeed without a warning."""
        done = self.attempt(script, text)
        assert (done.returncode, done.stderr) == (0, ""), script
        return done.stdout

    def get(self, kinds: str) -> list[Any]:
        """Return the objects of these kinds in the current namespace."""
        return list(json.loads(self.run(f"kubectl get {kinds} -o json"))["items"])


def install_tools() -> None:
    """Install etcd, the servers of Kubernetes and kubectl from conda-forge, unless they are there."""
    if all((TOOLS / "bin" / program).exists() for program in ("etcd", "kube-apiserver", "kubectl")):
        return
    command = [need("micromamba"), "create", "--yes", "--quiet", "--prefix", str(TOOLS), "--channel", "conda-forge"]
    subprocess.run([*command, *PACKAGES], check=True, timeout=600)


@contextmanager
def run_server(folder: Path, program: str, options: dict[str, object]) -> Iterator[None]:
    """Run a program during the block. Its log is in `folder`."""
    command = [str(TOOLS / "bin" / program), *(f"--{name}={value}" for name, value in options.items())]
    with (folder / f"{program}.log").open("wb") as log:
        process = subprocess.Popen(command, env={}, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


@contextmanager
def run_control_plane(folder: Path) -> Iterator[Shell]:
    """Run etcd, the API server and the controllers, and yield the shell of an administrator."""
    install_tools()
    authority = Authority(folder)
    certificate = authority.issue("kubernetes", "127.0.0.1")
    token = secrets.token_hex(16)
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    port = free_port()
    api_url = f"https://127.0.0.1:{port}"
    etcd_url = f"http://127.0.0.1:{free_port()}"
    peer_url = f"http://127.0.0.1:{free_port()}"
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": api_url, "certificate-authority": str(authority.ca)}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    shell = Shell(folder, json.dumps(kubeconfig))
    etcd: dict[str, object] = {
        "data-dir": folder / "etcd",
        "listen-client-urls": etcd_url,
        "advertise-client-urls": etcd_url,
        "listen-peer-urls": peer_url,
        "initial-advertise-peer-urls": peer_url,
        "initial-cluster": f"default={peer_url}",
    }
    api_server = {
        "etcd-servers": etcd_url,
        "bind-address": "127.0.0.1",
        "secure-port": port,
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",  # it would reject a loopback address
        "cert-dir": folder,
        "tls-cert-file": certificate.cert,
        "tls-private-key-file": certificate.key,
        "token-auth-file": folder / "tokens.csv",
        "authorization-mode": "RBAC",
        "service-cluster-ip-range": "10.96.0.0/16",
        "service-account-issuer": api_url,
        "service-account-key-file": certificate.cert,
        "service-account-signing-key-file": certificate.key,
    }
    controllers = {
        "kubeconfig": shell.kubeconfig,
        "controllers": CONTROLLERS,
        "secure-port": 0,
        "leader-elect": "false",
        "kube-api-qps": 200,
        "flex-volume-plugin-dir": folder / "plugins",
    }
    with ExitStack() as servers:
        servers.enter_context(run_server(folder, "etcd", etcd))
        servers.enter_context(run_server(folder, "kube-apiserver", api_server))
        wait_until(
            lambda: shell.attempt("kubectl get --raw /readyz").returncode == 0,
            timeout_s=120,
            what=f"the API server is ready; its log is in {folder}",
        )
        servers.enter_context(run_server(folder, "kube-controller-manager", controllers))
        yield shell

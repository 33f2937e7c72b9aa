"""Installs from a wheel and from a git URL, with this Python and the next one. The URL names the last commit."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.programs import ROOT
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

NEXT_PYTHON = "3.15"
UV = ROOT / ".ci" / "uv"
PACKAGES_MAX = 20
SERVICE = str(Path(__file__).with_name("service.py"))
IMPORTS = """
import redbroker.blocking, redbroker.app.hosting.probes.routes, redbroker.app.hosting.probes.server
import redbroker.admin.remote.connection, redbroker.wire._record_set
from redbroker import *
assert "site-packages" in redbroker.__file__
"""
PICKY_COMPILER = """#!/bin/sh
case "$*" in *_record_set.c*) echo "_record_set.c:1:1: error: not today" >&2; exit 1 ;; esac
exec cc "$@"
"""
OLD_COMPILER = """#!/bin/sh
exec cc "$@" -std=c17
"""
TESTS = "def test_own(): ...\ndef test_fixture(redbroker_storage): ...\n"


class Environment:
    """A new virtual environment, in a folder of its own."""

    def __init__(self, python: str, folder: Path) -> None:
        self.folder = folder
        self.path = os.environ["PATH"]
        subprocess.run([UV, "venv", "--quiet", "--seed", "--python", python, folder / "venv"], check=True)

    def run(self, program: str, *words: str, fails: bool = False) -> str:
        own = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "REDBROKER_"))}
        own["PATH"] = self.path
        command = [self.folder / "venv/bin" / program, *words]
        done = subprocess.run(command, cwd=self.folder, env=own, capture_output=True, text=True, timeout=900)
        assert bool(done.returncode) == fails, f"{command}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def install(self, *words: str) -> None:
        """With uv, which is several times faster than pip."""
        subprocess.run([UV, "pip", "install", "--quiet", "--python", "venv", *words], cwd=self.folder, check=True)

    def wheel(self, **variables: str) -> str:
        """Build an sdist, and a wheel from that, with these further environment variables."""
        words = [UV, "build", "--quiet", "--python", "venv", "--out-dir", "dist", str(ROOT / "sdk")]
        subprocess.run(words, cwd=self.folder, env=os.environ | variables, check=True)
        return str(next(self.folder.glob("dist/*.whl")))

    def serves(self, storage: str) -> None:
        assert "result 43\n" in (output := self.run("python", SERVICE, storage)), output

    def lacks(self, target: str, *words: str) -> str:
        output = self.run(*words, fails=True)
        assert f"run `pip install {target}`" in output, output
        return output


def check_extras(service: Environment, wheel: str) -> None:
    """Each missing part names its command. With the extras, the parts work."""
    service.path = str(service.folder / "venv/bin")  # as on a machine without Redis and Valkey
    assert "Traceback" not in service.lacks(".", "redbroker", "worker")
    service.lacks('"./sdk[test]"', "python", SERVICE, "test")
    service.lacks('"./sdk[embedded]"', "python", SERVICE, "embedded:data")
    service.lacks('"./sdk[schemas]"', "python", "-c", "import redbroker; redbroker.Avro({'type': 'int'})")
    (service.folder / "test_service.py").write_text(TESTS)
    service.install("pytest")
    assert "1 passed, 1 error" in service.lacks('"./sdk[embedded]"', "pytest", "test_service.py")
    service.install(f"{wheel}[test,embedded]")
    service.serves("test")
    service.serves("embedded:data")
    service.run("pytest", "test_service.py")
    service.path = os.environ["PATH"]


def check_version(service: Environment) -> None:
    """The version is that of the package, in each form of the command."""
    version = tomllib.loads((ROOT / "sdk/pyproject.toml").read_text())["project"]["version"]
    assert service.run("redbroker", "version").startswith(f"redbroker {version} ")
    assert service.run("redbroker", "--version").startswith(f"redbroker {version} ")
    assert json.loads(service.run("redbroker", "version", "--format", "json"))["redbroker"] == version
    assert "text or json" in service.run("redbroker", "version", "--format", "xml", fails=True)


def check_failed_builds() -> None:
    """A module that cannot be compiled is left out alone, and `redbroker version` has the reason."""
    with tempfile.TemporaryDirectory() as folder:
        service = Environment(sys.executable, Path(folder))
        picky_compiler = service.folder / "picky-cc"
        old_compiler = service.folder / "old-cc"
        for path, script in ((picky_compiler, PICKY_COMPILER), (old_compiler, OLD_COMPILER)):
            path.write_text(script)
            path.chmod(0o755)
        for compiler, reason, modules in (
            ("absent-cc", "the C compiler absent-cc was not installed", set()),
            (str(old_compiler), f"the C compiler {old_compiler} did not support C23, as GCC 14 and Clang 19 do", set()),
            (str(picky_compiler), "the C compiler reported: not today", {"_repeated", "_weights"}),
        ):
            shutil.rmtree(service.folder / "dist", ignore_errors=True)
            service.install("--reinstall-package", "redbroker-sdk", service.wheel(CC=compiler))
            assert f"because {reason}." in (output := service.run("redbroker", "version")), output
            libraries = service.folder.glob("venv/lib/*/*/redbroker/wire/*.so")
            assert {library.name.partition(".")[0] for library in libraries} == modules


def check(python: str, url: str | None, storage: str) -> None:
    """Without a URL, install a wheel. With this Python, also install its extras."""
    with tempfile.TemporaryDirectory() as folder:
        service = Environment(python, Path(folder))
        if url:
            service.run("pip", "install", "--no-compile", url)
        else:
            wheel = service.wheel()
            service.install(wheel)
        packages = {each.name.partition("-")[0] for each in service.folder.glob("venv/lib/*/*/*.dist-info")}
        packages -= {"pip", "setuptools", "wheel", "packaging"}  # of a new environment
        assert "redbroker_sdk" in packages and len(packages) <= PACKAGES_MAX, packages
        service.run("python", "-c", IMPORTS)
        check_version(service)
        service.serves(storage)
        with Server() as own, WorkerProcess(own.url) as worker:
            service.serves(f"kafka://127.0.0.1:{worker.wait_ready()}")
        if python == sys.executable and not url:
            check_extras(service, wheel)
        print(service.run("python", "-V").strip(), f"from {url or 'a wheel'}: {len(packages)} packages", flush=True)


def main() -> None:
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True).strip()
    url = f"git+{ROOT.as_uri()}@{commit}#subdirectory=sdk"
    with Server() as server, ThreadPoolExecutor() as pool:
        list(pool.map(check, [sys.executable, NEXT_PYTHON] * 2, [None, None, url, url], [server.url] * 4))
    check_failed_builds()


main()

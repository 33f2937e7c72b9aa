"""`make` installs the tested version of each library, so that a new release of one breaks nothing."""

import os
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.programs import ROOT

PYPROJECT = """
[build-system]
requires = ["builder"]
build-backend = "backend"
backend-path = ["."]
"""
BACKEND = """
import builder, pathlib, shutil

def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    pathlib.Path("built-with").write_text(builder.VERSION)
    return pathlib.Path(shutil.copy("project-1-py3-none-any.whl", wheel_directory)).name
"""


def test_each_dependency_has_a_tested_version_in_its_range() -> None:
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())
    ranges = declared["build-system"]["requires"] + declared["project"]["dependencies"]
    for extra in declared["project"]["optional-dependencies"].values():
        ranges += extra

    for requirement in map(Requirement, ranges):
        version = versions.get(canonicalize_name(requirement.name))
        assert version and version in requirement.specifier, f"{requirement} is not tested; fix: make constraints"


def write_wheel(folder: Path, name: str, version: int, metadata: str = "") -> None:
    """Write a package whose only module has its `VERSION`."""
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", f"VERSION = '{version}'")
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


def install_project(folder: Path, available_versions: list[int]) -> subprocess.CompletedProcess[str]:
    """Run `.ci/venv` for a small project. It is tested with version 1 of its library and of its build tool."""
    shutil.copytree(ROOT / ".ci", folder / ".ci")
    (folder / "pyproject.toml").write_text(PYPROJECT)
    (folder / "backend.py").write_text(BACKEND)
    (folder / "constraints.txt").write_text("builder==1\nlibrary==1\n")
    write_wheel(folder, "project", 1, metadata="Provides-Extra: demo\nRequires-Dist: library>=1\n")
    for version in available_versions:
        write_wheel(folder, "builder", version)
        write_wheel(folder, "library", version)

    (folder / "uv.toml").write_text('no-index = true\nfind-links = ["."]\n')
    variables = os.environ | {"PYTHON": sys.executable, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(folder)}
    return subprocess.run(["sh", ".ci/venv", "demo"], cwd=folder, env=variables, capture_output=True, text=True)


def read_installed_versions(folder: Path) -> tuple[str, str]:
    """Return the versions of the library and of the build tool."""
    program = "import library; print(library.VERSION, end='')"
    library_version = subprocess.check_output([folder / ".venv/bin/python", "-c", program], text=True)
    return library_version, (folder / "built-with").read_text()


@pytest.mark.slow
def test_a_new_release_is_not_installed(tmp_path: Path) -> None:
    result = install_project(tmp_path, available_versions=[1, 2])
    assert result.returncode == 0, result.stderr
    assert read_installed_versions(tmp_path) == ("1", "1")
    assert "ranges" not in result.stderr


@pytest.mark.slow
def test_without_a_tested_version_the_installation_says_so_and_uses_the_ranges(tmp_path: Path) -> None:
    result = install_project(tmp_path, available_versions=[2])
    assert result.returncode == 0, result.stderr
    assert read_installed_versions(tmp_path) == ("2", "2")
    assert "Using the ranges of pyproject.toml instead" in result.stderr


@pytest.mark.slow
def test_without_any_version_the_installation_fails(tmp_path: Path) -> None:
    result = install_project(tmp_path, available_versions=[])
    assert result.returncode != 0
    assert "builder" in result.stderr

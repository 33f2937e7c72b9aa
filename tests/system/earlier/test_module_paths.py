"""Each module of the last release can still be imported."""

import importlib
import io
import re
import subprocess
import tarfile
from pathlib import Path

import pytest

import redbroker
from tests.support.worker_process import ROOT
from tests.system.earlier.releases import RELEASES

pytestmark = pytest.mark.long

PROGRAMS = ("__main__", "django_tasks")
"""These cannot be imported in a test: they run, or need the settings of Django."""


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the package of the last release."""
    folder = tmp_path_factory.mktemp("release")
    commit = list(RELEASES.values())[-1]
    archive = subprocess.run(["git", "archive", commit, "redbroker"], cwd=ROOT, capture_output=True, check=True)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder)
    return folder


def read_modules(root: Path) -> dict[str, str]:
    """Return the source of each module, by its name."""
    sources = {}
    for path in (root / "redbroker").rglob("*.py"):
        name = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        sources[name] = path.read_text()
    return sources


def test_each_module_can_be_imported_and_has_its_public_names(release: Path) -> None:
    listed = (ROOT / "tests" / "interface" / "sdk.txt").read_text()
    promised_names = {*redbroker.__all__, *re.findall(r"^([A-Z]\w*)", listed, re.MULTILINE)}
    missing = []
    for name, source in read_modules(release).items():
        if any(program in name for program in PROGRAMS):
            continue
        try:
            module = importlib.import_module(name)
        except ImportError:
            missing.append(name)
            continue
        public_names = set(re.findall(r"^(?:class|def) (\w+)", source, re.MULTILINE)) & promised_names
        missing += [f"{name}.{public_name}" for public_name in public_names if not hasattr(module, public_name)]
    assert not missing, "add these to MOVED in redbroker/base/earlier_paths.py"

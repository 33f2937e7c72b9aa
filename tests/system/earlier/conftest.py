"""The package of the last release, for tests that run it beside today's."""

import subprocess
from pathlib import Path

import pytest

from tests.system.earlier.releases import LAST_RELEASE
from tests.system.faults.versions import ROOT, find_commit, git


@pytest.fixture(scope="session")
def old_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the package of the last release, and today's tests."""
    folder = tmp_path_factory.mktemp("release")
    archive = git("archive", find_commit(LAST_RELEASE), "redbroker").stdout
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    (folder / "tests").symlink_to(ROOT / "tests")
    return folder

"""Lets a released version write a fixture, with its own code: COMMIT."""

import shutil
import subprocess
import sys

import typer

from tests.system.faults.versions import git, released
from tests.system.stored.fixture import FIXTURES


def main(commit: str) -> None:
    """Write `tests/system/stored/fixtures/DATE-COMMIT.tar.xz`."""
    version = released(commit)
    by_minute = "--date=format:%Y-%m-%dT%H%M"  # the names are sorted, and one day can have two releases
    date = git("show", "--no-patch", by_minute, "--format=%cd", version.name).stdout.decode().strip()
    shutil.copytree(FIXTURES.parent, version.root / "tests" / "system" / "stored", dirs_exist_ok=True)
    archive = FIXTURES.absolute() / f"{date}-{version.name}.tar.xz"
    words = [sys.executable, "-m", "tests.system.stored.fixture", archive]
    if subprocess.run(words, cwd=version.root).returncode:
        archive.unlink(missing_ok=True)
        raise SystemExit(f"{version.name} could not store its data, see above.")
    print(f"{archive.stat().st_size:,} bytes: {archive}")


if __name__ == "__main__":
    typer.run(main)

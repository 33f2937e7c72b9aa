"""A git repository in which `make` only writes down its calls, for the tests of the programs in tests/runs."""

import os
import subprocess
from pathlib import Path

import pytest


class Checkout:
    """It becomes the current folder, and its programs come first on the PATH."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.programs = folder / "build/bin"
        self.programs.mkdir(parents=True)
        self._calls = folder / "build/calls"
        self._calls.touch()
        patch.chdir(folder)
        patch.setenv("PATH", str(self.programs), prepend=os.pathsep)
        patch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
        (folder / ".gitignore").write_text("build\n")
        subprocess.run(["git", "init", "--quiet"], check=True)
        self.commit()
        self.install("make", "")

    def commit(self) -> None:
        author = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", "add", "."], check=True)
        subprocess.run(["git", *author, "commit", "--quiet", "--allow-empty", "--message=test"], check=True)

    def install(self, program: str, script: str) -> None:
        """Add a program that writes down its arguments, and then runs a shell script."""
        path = self.programs / program
        path.write_text(f'#!/bin/sh\necho "$*" >>"{self._calls}"\n{script}\n')
        path.chmod(0o700)

    def list_calls(self) -> list[str]:
        return self._calls.read_text().splitlines()

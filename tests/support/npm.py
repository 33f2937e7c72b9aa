"""Packages of npm, installed on first use."""

import contextlib
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.tools import find_version_problem

NO_NPM = "no npm on this machine"


def installed(package: str, version: str, folder: Path) -> Path | str:
    """Return the `node_modules` in `folder`, with this package, or the reason why there is none."""
    if not (shutil.which("npm") and shutil.which("node")):
        return NO_NPM
    if problem := find_version_problem("node"):
        return problem
    modules = folder / "node_modules"
    if not modules.exists():
        folder.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as new:  # an installation that is interrupted must not count
            words = ["npm", "install", "--silent", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix", new]
            try:
                done = subprocess.run([*words, f"{package}@{version}"], capture_output=True, text=True, timeout=600)
            except subprocess.TimeoutExpired:
                return "the npm registry does not answer"
            if done.returncode:
                return f"{package} cannot be installed: {done.stderr.strip()[-200:]}"
            with contextlib.suppress(OSError):  # another process was faster
                Path(new, modules.name).rename(modules)
    return modules

"""Packages of npm, installed on first use."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

NO_NPM = "no npm on this machine"


def installed(package: str, version: str, folder: Path) -> Path | str:
    """Return the `node_modules` in `folder`, with this package, or the reason why there is none."""
    if not (shutil.which("npm") and shutil.which("node")):
        return NO_NPM
    if not (folder / "node_modules" / package / "package.json").exists():
        folder.mkdir(exist_ok=True)
        words = ["npm", "install", "--silent", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix", str(folder)]
        try:
            done = subprocess.run(
                [*words, f"{package}@{version}"], capture_output=True, text=True, timeout=60, check=False
            )
        except subprocess.TimeoutExpired:
            return "the npm registry does not answer"
        if done.returncode:
            return f"{package} cannot be installed: {done.stderr.strip()[-200:]}"
    return folder / "node_modules"

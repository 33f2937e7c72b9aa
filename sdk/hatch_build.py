"""Puts the code of the folder above into the wheel or the sdist of `redbroker-sdk`.

It builds from a copy, so that the clone stays as it is. An sdist has this copy in `source`.
"""

import contextlib
import runpy
import shutil
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

NO_SOURCE = shutil.ignore_patterns("__pycache__", "*.so", "*.pyd", "*.error", ".*")


class SharedCode(BuildHookInterface[Any]):
    """Copies the code, and compiles it with the hook of the full package."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """hatchling calls this before it collects the files."""
        root = Path(self.root)
        source = root / "source" if (root / "source").is_dir() else root.parent
        if not (source / "redbroker").is_dir():
            raise RuntimeError("The folder sdk needs the code beside it. Fix: build it in a whole clone of RedBroker.")
        self._folder = tempfile.TemporaryDirectory()
        copy = Path(self._folder.name)
        shutil.copytree(source / "redbroker", copy / "redbroker", ignore=NO_SOURCE)
        for name in ("hatch_build.py", "LICENSE"):
            shutil.copy(source / name, copy)
        if self.target_name == "sdist":
            build_data["force_include"][str(copy)] = "source"
            return
        with contextlib.chdir(source if version == "editable" else copy):
            runpy.run_path("hatch_build.py")["CompiledModules"].initialize(self, version, build_data)
        if version != "editable":
            for path in list(copy.rglob("*.[ch]")):
                path.unlink()
            build_data["force_include"][str(copy / "redbroker")] = "redbroker"
        build_data["extra_metadata"][str(copy / "LICENSE")] = "LICENSE"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """hatchling calls this after the build."""
        self._folder.cleanup()

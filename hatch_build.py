"""Compiles the C files in `redbroker/wire`, if a C compiler and Python's headers are installed.

Without them, the package does the same in Python. hatchling runs this file when it builds a wheel. For an editable
installation, the results are in the source tree.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from setuptools import Distribution, Extension
from setuptools.command.build_ext import build_ext

FOLDER = "redbroker/wire"
MODULES = "_record_set", "_repeated", "_weights"
FLAGS = [] if os.name == "nt" else ["-O2", "-Wall", "-Wextra"]


class CompiledModules(BuildHookInterface[Any]):
    """Compiles, and marks the wheel as one for this Python version and platform."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """hatchling calls this before it collects the files of the wheel."""
        try:
            built = compiled()
        except Exception as error:  # compilers and their wrappers raise many types
            self.app.display_warning(f"The C code was not compiled, so RedBroker is slower ({error}).")
            return
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        build_data["artifacts"] += built


def compiled() -> list[str]:
    """Compile for the running Python, and return the paths of the results."""
    modules = [
        Extension(f"{FOLDER}/{name}".replace("/", "."), [f"{FOLDER}/{name}.c"], extra_compile_args=FLAGS)
        for name in MODULES
    ]
    with tempfile.TemporaryDirectory() as folder:
        command = build_ext(Distribution({"ext_modules": modules}))
        command.build_lib = folder
        command.build_temp = folder
        command.inplace = True
        command.ensure_finalized()
        built = [command.get_ext_filename(module.name) for module in modules]
        for path in built:
            Path(path).unlink(missing_ok=True)  # if compiling fails, no old result must remain
        command.run()
    return built

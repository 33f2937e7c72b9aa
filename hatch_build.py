"""Compiles the C files in `redbroker/wire`, if a compiler for C23 and Python's headers are installed.

Without them, the package does the same in Python. hatchling runs this file when it builds a wheel. For an editable
installation, the results are in the source tree.

pip hides the warnings of a build. So a module that fails leaves its reason in `NAME.error`, for `redbroker version`.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from setuptools import Distribution, Extension
from setuptools.command.build_ext import build_ext

FOLDER = "redbroker/wire"
MODULES = "_record_set", "_repeated", "_weights"
FLAGS = [] if os.name == "nt" else ["-std=c23", "-O2", "-Wall", "-Wextra"]
STDERR = 2


class CompiledModules(BuildHookInterface[Any]):
    """Compiles, and marks the wheel as one for this Python version and platform."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """hatchling calls this before it collects the files of the wheel."""
        for name in MODULES:
            reason_file = Path(FOLDER, name.removeprefix("_") + ".error")
            reason_file.unlink(missing_ok=True)
            try:
                build_data["artifacts"].append(compile_module(name))
            except NotCompiledError as error:
                self.app.display_warning(f"{name}.c was not compiled, so RedBroker is slower: {error}")
                reason_file.write_text(str(error), encoding="utf-8")
                build_data["artifacts"].append(reason_file.as_posix())
            else:
                build_data["pure_python"] = False
                build_data["infer_tag"] = True


class NotCompiledError(Exception):
    """Its message is the reason, in one line."""


def compile_module(name: str) -> str:
    """Compile a module for the running Python, and return the path of the result. Raises NotCompiledError."""
    module = Extension(f"{FOLDER}/{name}".replace("/", "."), [f"{FOLDER}/{name}.c"], extra_compile_args=FLAGS)
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile() as output:
        command = build_ext(Distribution({"ext_modules": [module]}))
        command.build_lib = folder
        command.build_temp = folder
        command.inplace = True
        try:
            command.ensure_finalized()
            path = Path(command.get_ext_filename(module.name))
            path.unlink(missing_ok=True)  # if compiling fails, no old result must remain
            with copy_stderr(output):
                command.run()
        except Exception as error:  # compilers and their wrappers raise many types
            output.seek(0)
            reason = describe_failure(command, error, output.read().decode(errors="replace"))
            raise NotCompiledError(reason) from error
    return path.as_posix()


def describe_failure(command: build_ext, error: Exception, output: str) -> str:
    """Return why a compilation has failed: what was missing, or else the words of the compiler or of setuptools."""
    compiler_command = getattr(command.compiler, "compiler_so", None)  # Microsoft's compiler has none
    if compiler_command and not shutil.which(compiler_command[0]):
        return f"the C compiler {compiler_command[0]} was not installed"
    if compiler_command and not supports_c23(compiler_command):
        return f"the C compiler {compiler_command[0]} did not support C23, as GCC 14 and Clang 19 do"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's headers were not installed"
    if first_error := re.search(r"error: (.+)", output):
        return f"the C compiler reported: {first_error[1].strip()}"
    return "setuptools reported: " + " ".join(str(error).split())


def supports_c23(compiler_command: list[str]) -> bool:
    """Return whether a compiler accepts the parts of C23 that the modules use. Some accept the flag, but not these."""
    source = b"#include <stdckdint.h>\nconstexpr bool supported = true;\n"
    words = [*compiler_command, *FLAGS, "-fsyntax-only", "-xc", "-"]
    return subprocess.run(words, input=source, capture_output=True).returncode == 0


@contextlib.contextmanager
def copy_stderr(file: IO[bytes]) -> Iterator[None]:
    """Write to `file` what this process and its children write to stderr in the block. Show it after the block."""
    with open(os.dup(STDERR), "wb") as stderr:
        os.dup2(file.fileno(), STDERR)
        try:
            yield
        finally:
            os.dup2(stderr.fileno(), STDERR)
            file.seek(0)
            shutil.copyfileobj(file, stderr)

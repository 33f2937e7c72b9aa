"""Distinguishes the user's own code from that of libraries, by the name of its file.

All that is installed counts as a library, except for the packages whose functions an app calls.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from redbroker.base.callables import unwrap_layers

SDK_FOLDER = f"{Path(__file__).parents[1]}{os.sep}"
STANDARD_FOLDER = f"{Path(os.__file__).parent}{os.sep}"
INSTALLED_PACKAGE = re.compile(r".*[/\\](?:site|dist)-packages[/\\][^/\\]+")
"""Matches the path of an installed file up to its top-level package or module."""
COMPILED_SUFFIXES = (".pyx", ".pxi", ".pxd", ".c")
"""The frames of extension modules name their sources, without the folder in which they are installed."""

_own_packages: set[str] = set()


def mark_as_own(function: Callable[..., Any]) -> None:
    """Count the package that defines a function as the user's, also if it is installed. Decorators do not count."""
    code = getattr(unwrap_layers(function)[-1], "__code__", None)
    file = getattr(code, "co_filename", None)
    if isinstance(file, str) and (package := INSTALLED_PACKAGE.match(file)):
        _own_packages.add(package.group())


def is_own_file(file: str) -> bool:
    """Return whether code with this `co_filename` is the user's. Generated code, as in `<string>`, is not."""
    if file.startswith((SDK_FOLDER, "<")) or file.endswith(COMPILED_SUFFIXES):
        return False
    if package := INSTALLED_PACKAGE.match(file):
        return package.group() in _own_packages
    return not file.startswith(STANDARD_FOLDER)


def is_sdk_or_standard_file(file: str) -> bool:
    """Return whether code with this `co_filename` belongs to RedBroker or to the standard library."""
    return file.startswith(SDK_FOLDER) or (file.startswith(STANDARD_FOLDER) and not INSTALLED_PACKAGE.match(file))

"""Imports the optional libraries of the extra `schemas` when they are first needed."""

import importlib
from typing import Any

from redbroker.base.errors import format_install_advice


def import_library(name: str) -> Any:
    """Import a module of the extra `schemas`. Raises ImportError with the command that installs it."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ImportError(
            f"Schemas need further packages ({error}). Fix: {format_install_advice('schemas')}"
        ) from error

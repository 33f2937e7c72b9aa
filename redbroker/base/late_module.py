"""A module that is imported at its first use."""

from __future__ import annotations

from importlib import import_module
from typing import Any


class LateModule:
    """Stands for a module, and imports it when one of its public names is read.

    This is for modules that public annotations name. With an import only under `TYPE_CHECKING`,
    `typing.get_type_hints` could not resolve these.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # tools such as `inspect` and `copy` look for special names in any object
            raise AttributeError(name)
        return getattr(import_module(self._name), name)

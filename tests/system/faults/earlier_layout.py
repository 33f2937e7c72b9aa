"""Import this first in a client that can run with 0.7.0 or earlier. Then today's paths lead to the modules of then."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

PACKAGES = {
    "redbroker.app": "redbroker.client.app",
    "redbroker.base": "redbroker",
    "redbroker.engine.metadata": "redbroker.engine.cluster",
    "redbroker.settings": "redbroker",
}


class EarlierLayout:
    """Finds and loads the packages above, and the modules directly in them."""

    def find_spec(self, name: str, *_: Any) -> ModuleSpec | None:
        is_moved = name in PACKAGES or name.rpartition(".")[0] in PACKAGES
        return ModuleSpec(name, self, is_package=name in PACKAGES) if is_moved else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Python's default."""

    def exec_module(self, module: ModuleType) -> None:
        package, _, name = module.__name__.rpartition(".")
        if package in PACKAGES:
            sys.modules[module.__name__] = import_module(f"{PACKAGES[package]}.{name}")


if find_spec("redbroker.base") is None:
    sys.meta_path.insert(0, EarlierLayout())

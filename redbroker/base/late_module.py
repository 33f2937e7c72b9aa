"""A module that is imported at its first use."""

import contextlib
import logging  # noqa: F401 - see the end of this file
import os
import threading
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

IMPORT_LOCK = threading.RLock()


class LateModule:
    """Stands for a module, and imports it when one of its public names is read. Read them only inside functions.

    Public annotations can name it. With an import only under `TYPE_CHECKING`, `typing.get_type_hints` could not resolve
    these.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # tools such as `inspect` and `copy` look for special names in any object
            raise AttributeError(name)
        return getattr(import_late(self._name), name)


@cache
def import_late(name: str) -> ModuleType:
    """Import a module. A fork in another thread waits for that, because its child could never finish the import."""
    with IMPORT_LOCK:
        return import_module(name)


def _release_in_child() -> None:
    with contextlib.suppress(RuntimeError):  # uWSGI can call this without the hook before the fork
        IMPORT_LOCK.release()


# A fork also takes the lock of `logging`, which an import can need. It takes ours first, which is registered later.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=IMPORT_LOCK.acquire, after_in_parent=IMPORT_LOCK.release, after_in_child=_release_in_child
    )

"""A module that is imported at its first use."""

import contextlib
import gc
import logging  # noqa: F401 - see the end of this file
import os
import threading
from collections.abc import Iterator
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
    with IMPORT_LOCK, _sparing_collector():
        return import_module(name)


@contextlib.contextmanager
def _sparing_collector() -> Iterator[None]:
    """Pause the garbage collector, and then move all objects to its oldest generation, which it rarely searches.

    What an import creates lives until the end, so searching it on its way there would only cost time. A program that
    has disabled the collector, or has frozen objects, keeps that state.
    """
    if not gc.isenabled() or gc.get_freeze_count():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        if not gc.get_freeze_count():  # another thread may have frozen some
            gc.freeze()
            gc.unfreeze()
        gc.enable()


def _release_in_child() -> None:
    with contextlib.suppress(RuntimeError):  # uWSGI can call this without the hook before the fork
        IMPORT_LOCK.release()


# A fork also takes the lock of `logging`, which an import can need. It takes ours first, which is registered later.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=IMPORT_LOCK.acquire, after_in_parent=IMPORT_LOCK.release, after_in_child=_release_in_child
    )

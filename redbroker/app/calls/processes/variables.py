"""Gives a child the context variables that async hooks have set in the app, as a thread gets them."""

from __future__ import annotations

import functools
import gc
import logging
import pickle
import sys
from contextvars import ContextVar, copy_context
from typing import Any

log = logging.getLogger(__name__)

OWN = ("redbroker", "current_context")
"""These arrive in other ways. The second is the trace of OpenTelemetry."""


class Variables:
    """Create it before the fork, which keeps the ids. Python has no list of variables, so it searches all objects."""

    def __init__(self) -> None:
        holders = [*gc.get_objects(), *gc.get_referents(*sys.modules.values())]  # the first lack what is frozen
        self._known = {id(each): each for one in holders for each in gc.get_referents(one) if type(each) is ContextVar}
        self._inherited = copy_context()

    def changed(self) -> list[tuple[int, str, bytes]]:
        """In the app: id, name and value of those that were set after the fork."""
        found = []
        for variable, value in copy_context().items():
            if value is not self._inherited.get(variable, self) and not variable.name.startswith(OWN):
                try:
                    found.append((id(variable), variable.name, pickle.dumps(value)))
                except Exception:
                    _warn(variable.name)
        return found

    def set(self, changed: list[tuple[int, str, bytes]]) -> None:
        """In the child. Libraries that create variables later, as structlog does, find them by their names."""
        for key, name, pickled in changed:
            try:
                (self._known.get(key) or ContextVar[Any](name)).set(pickle.loads(pickled))
            except Exception:
                _warn(name)


@functools.lru_cache(100)
def _warn(name: str) -> None:
    log.warning("Child processes lack the context variable %r: pickle cannot copy it. Fix: use a plain hook.", name)

"""Respects the cancel scopes of anyio, without loading anyio into a program that does not use it.

Its backend for asyncio is a slow import. A program that has not imported anyio has no cancel scopes.
"""

import contextlib
import sys


def shield_from_scopes() -> contextlib.AbstractContextManager[object]:
    """Return a block that the cancel scopes around it do not cancel. `Task.cancel` still does."""
    if "anyio" not in sys.modules:
        return contextlib.nullcontext()
    import anyio

    return anyio.CancelScope(shield=True)


def preload_backend() -> None:
    """If the program has imported anyio, let that import its backend now, and not while a timeout runs."""
    with shield_from_scopes():
        pass

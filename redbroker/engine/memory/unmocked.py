"""Hides the mocks of a test from fakeredis.

Tests of services often replace `redis.Redis` by a mock. fakeredis would derive its classes from it, or call it.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Iterator
from unittest.mock import patch


@contextlib.contextmanager
def real_redis_py() -> Iterator[None]:
    """During the block, the packages of redis-py have the classes that their modules define."""
    with contextlib.ExitStack() as patches:
        for package in map(importlib.import_module, ("redis", "redis.asyncio")):
            for module in ("client", "connection"):
                for name, real in vars(importlib.import_module(f"{package.__name__}.{module}")).items():
                    if isinstance(real, type) and name in package.__all__ and getattr(package, name) is not real:
                        patches.enter_context(patch.object(package, name, real))
        yield

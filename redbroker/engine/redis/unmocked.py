"""Hides the mocks of a test from fakeredis.

Tests of services often replace `redis.Redis` by a mock. fakeredis would derive its classes from it, or call it.
"""

import contextlib
import importlib
from collections.abc import Iterator
from unittest.mock import patch


@contextlib.contextmanager
def real_redis_py() -> Iterator[None]:
    """Undo the mocks of redis-py's classes during the block.

    A test replaces a class where the package exports it. The module that defines the class still has the real one.
    """
    with contextlib.ExitStack() as patches:
        for package_name in ("redis", "redis.asyncio"):
            package = importlib.import_module(package_name)
            for module_name in ("client", "connection"):
                module = importlib.import_module(f"{package.__name__}.{module_name}")
                for name, definition in vars(module).items():
                    is_exported_class = isinstance(definition, type) and name in package.__all__
                    if is_exported_class and getattr(package, name) is not definition:
                        patches.enter_context(patch.object(package, name, definition))
        yield

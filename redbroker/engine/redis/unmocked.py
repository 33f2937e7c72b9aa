"""Hides the mocks of a test from fakeredis.

Tests of services often replace `redis.Redis` by a mock. fakeredis would derive its classes from it, or call it.
"""

import contextlib
from collections.abc import Iterator
from unittest.mock import patch

import redis
import redis.asyncio.client
import redis.asyncio.connection
import redis.client
import redis.connection

MODULES_BY_PACKAGE = {
    redis: (redis.client, redis.connection),
    redis.asyncio: (redis.asyncio.client, redis.asyncio.connection),
}
"""The packages that export classes, and the modules that define them."""


@contextlib.contextmanager
def real_redis_py() -> Iterator[None]:
    """Undo the mocks of redis-py's classes during the block.

    A test replaces a class where the package exports it. The module that defines the class still has the real one.
    """
    with contextlib.ExitStack() as patches:
        for package, modules in MODULES_BY_PACKAGE.items():
            for module in modules:
                for name, definition in vars(module).items():
                    is_exported_class = isinstance(definition, type) and name in package.__all__
                    if is_exported_class and getattr(package, name) is not definition:
                        patches.enter_context(patch.object(package, name, definition))
        yield

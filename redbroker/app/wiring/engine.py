"""Gives the engine what it needs of jobs, tiered storage and voters."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

from redbroker.engine import Engine

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.settings.config import Settings


class AllFeatures:
    """Implements the engine's `Extensions`."""


EXTENSIONS = AllFeatures()


def open_engine(settings: Settings, *, reads: bool = True) -> AbstractAsyncContextManager[Engine]:
    """Return `Engine.open` with all features."""
    return Engine.open(settings, EXTENSIONS, reads=reads)


def open_in_memory(settings: Settings, now_ms: Callable[[], int]) -> AbstractAsyncContextManager[Engine]:
    """Return `Engine.in_memory` with all features."""
    return Engine.in_memory(settings, EXTENSIONS, now_ms)


def open_storage(settings: Settings) -> AbstractAsyncContextManager[RedisStorage]:
    """Return `Engine.connect` with all features."""
    return Engine.connect(settings, EXTENSIONS)

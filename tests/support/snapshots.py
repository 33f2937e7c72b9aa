"""Lets the server of a test with `virtual_time` return from a snapshot: all of it, or one master of a cluster."""

import asyncio
from collections.abc import Callable
from typing import Any

from tests.support.virtual_redis import VirtualRedis

EVERYTHING = "*"


class Snapshot:
    """The keys that match a pattern, as they were when it was taken."""

    def __init__(self, redis: VirtualRedis, pattern: str = EVERYTHING) -> None:
        self._redis = redis
        self._pattern = pattern
        self.take()

    def take(self) -> None:
        """Remember the keys as they are now."""
        command = self._redis.command
        self._dumps = {key: command("DUMP", key) for key in command("KEYS", self._pattern)}

    def restore(self) -> None:
        """Put the keys back. Their partitions get a new leader epoch, and all processes subscribe again."""
        command = self._redis.command
        epochs = {}
        for key in command("KEYS", self._pattern):
            if key.endswith(b"}:state") and command("TYPE", key) == b"hash":  # that of a group is a string
                epochs[key] = command("HGET", key, "epoch")
            command("DEL", key)
        for key, dump in self._dumps.items():
            command("RESTORE", key, 0, dump)
            if key in epochs:
                command("HSET", key, "rid", "f" * 40, "epoch", epochs[key])
        for subscriber in self._redis._subscribers:
            notifications = subscriber.__self__
            for channel in list(notifications._channels.values()):
                channel.counter = 0
                notifications._mark_subscribed(channel)
                channel.wake_all()


def after_scripts(redis: VirtualRedis, script_count: int, action: Callable[[], None]) -> asyncio.Event:
    """Call `action` when so many more scripts have run, such as in the middle of a transaction. Then set the event."""
    server: Any = redis._server
    run = server.run
    has_acted = asyncio.Event()
    remaining = script_count

    def count_and_run(*args: Any) -> Any:
        nonlocal remaining
        if remaining == 0:
            action()
            has_acted.set()
        remaining -= 1
        return run(*args)

    server.run = count_and_run
    return has_acted

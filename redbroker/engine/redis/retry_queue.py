"""Keeps the commands of one slot in order while some of them are sent again.

    1 2 3 are sent; the reply to 1 is MOVED      a RetryQueue takes the slot's place in the routes, and PING follows 3
    4 is submitted                               it waits in the queue
    2 and 3 return MOVED, then PING returns      1 2 3 are sent to the new master, then 4

The same happens after NOSCRIPT (the scripts are sent again with their source), and after temporary errors (after a
pause).
"""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.command import Command
from redbroker.engine.redis.pipeline import Pipeline


class Routes(Protocol):
    """What a queue needs from the storage."""

    def route(self, command: Command) -> None:
        """Submit a command to the node that serves its slot now."""

    def restore_route(self, routes: list[Any], slot: int) -> None:
        """Replace the slot's queue by the pipeline to its master."""

    def fail_without_master(self, command: Command) -> None:
        """Fail a command that no master has accepted."""


class RetryQueue:
    """The commands of one slot, until every command sent before has its reply."""

    def __init__(self, storage: Routes, routes: list[Any], slot: int, commands_max: int) -> None:
        self._storage = storage
        self._routes = routes
        self._slot = slot
        self._commands_max = commands_max
        self._retried: list[Command] = []
        self._new: list[Command] = []
        self._failed: set[bytes] = set()
        self._pipelines: set[Pipeline] = set()
        self._awaited = 1  # replies to PING and pauses, and this event loop iteration
        self._loop = asyncio.get_running_loop()
        self._loop.call_soon(self._one_ended)

    def submit(self, command: Command) -> None:
        """Queue a new command: it is sent after those that are sent again."""
        if len(self._new) >= self._commands_max:
            command.fail_queue_full()
        else:
            self._new.append(command)

    def flush(self) -> None:
        """Its commands wait for earlier ones."""

    def retry(self, pipeline: Pipeline, command: Command, delay_s: float) -> None:
        """Queue a command that was rejected. Later ones in `pipeline` may be rejected too."""
        self._retried.append(command)
        self._await_replies(pipeline, delay_s)

    def retry_unanswered(self, command: Command) -> None:
        """Queue a command whose connection was lost before the reply."""
        self._retried.append(command)

    def fail_later(self, pipeline: Pipeline, key: bytes) -> None:
        """A command with this first key has failed for good: fail the later ones too."""
        self._failed.add(key)
        self._await_replies(pipeline, 0.0)

    def _await_replies(self, pipeline: Pipeline, delay_s: float) -> None:
        """Wait until `pipeline` has the replies to all commands sent before, and for the pause."""
        if pipeline not in self._pipelines:
            self._pipelines.add(pipeline)
            ping = pipeline.send_control("PING")
            if ping is not None:
                self._awaited += 1
                ping.add_done_callback(self._one_ended)
            if delay_s:
                self._awaited += 1
                self._loop.call_later(delay_s, self._one_ended)

    def _one_ended(self, _: object = None) -> None:
        self._awaited -= 1
        if self._awaited == 0:
            self._storage.restore_route(self._routes, self._slot)
            for command in (*self._retried, *self._new):
                if command.ordered_by in self._failed:
                    self._storage.fail_without_master(command)
                elif not command.done():
                    self._storage.route(command)

    def close(self) -> None:
        """Fail all commands."""
        for command in (*self._retried, *self._new):
            command.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The storage was closed.")

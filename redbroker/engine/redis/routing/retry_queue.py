"""Keeps the commands of one slot in order while some of them are sent again.

    1 2 3 are sent; the reply to 1 is MOVED      a RetryQueue becomes the slot's route, and PING follows 3
    4 is submitted                               it waits in the queue
    2 and 3 return MOVED, then PING returns      1 2 3 are sent to the new master, then 4

The same happens after NOSCRIPT (the scripts are sent again with their source), and after temporary errors (after a
delay).
"""

import asyncio
from typing import Any, Protocol

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.command import Command
from redbroker.engine.redis.pipeline import Pipeline


class RouteOwner(Protocol):
    """What a queue needs from the route table."""

    def route(self, command: Command) -> None:
        """Submit a command to the node that serves its slot now."""

    def restore_route(self, routes: list[Any], slot: int) -> None:
        """Replace the slot's queue by the pipeline to its master."""


class RetryQueue:
    """Keeps the commands of one hash slot in order while some of them must be sent again.

    It takes the position of the slot's pipeline in the route table, and collects both rejected and new commands. When
    all commands that were sent earlier have their replies, it sends the rejected ones, then the new ones, and restores
    the route.
    """

    def __init__(self, route_table: RouteOwner, routes: list[Any], slot: int, commands_max: int) -> None:
        self.slots = range(slot, slot + 1)
        """Where it stands in `routes`. That is everywhere if a single server has just become a cluster."""
        self._route_table = route_table
        self._routes = routes
        self._commands_max = commands_max
        self._retried_commands: list[Command] = []
        self._new_commands: list[Command] = []
        self._failure_by_key: dict[bytes | None, str] = {}
        self._awaited_pipelines: set[Pipeline] = set()
        # How many events must still happen before the commands are sent: replies to PING, and ends of delays. The first
        # event is the end of this event loop iteration.
        self._awaited_count = 1
        self._loop = asyncio.get_running_loop()
        self._loop.call_soon(self._count_down)

    def submit(self, command: Command) -> None:
        """Queue a new command: it is sent after those that are sent again."""
        if len(self._new_commands) >= self._commands_max:
            command.fail_queue_full()
        else:
            self._new_commands.append(command)

    def flush(self) -> None:
        """Do nothing: the commands of this queue must wait for the replies to earlier ones."""

    def retry(self, pipeline: Pipeline, command: Command, delay_s: float) -> None:
        """Queue a command that `pipeline` has rejected, to send it again after at least `delay_s`.

        The queue also waits for the replies to the later commands in `pipeline`, because these may be rejected too.
        """
        self._retried_commands.append(command)
        self._await_replies(pipeline, delay_s)

    def retry_unanswered(self, command: Command) -> None:
        """Queue a command whose connection was lost before the reply."""
        self._retried_commands.append(command)

    def fail_later(self, pipeline: Pipeline, key: bytes, failure: str) -> None:
        """Note that a script with this first key has failed for good, so that later ones fail with the same message."""
        self._failure_by_key[key] = failure
        self._await_replies(pipeline, delay_s=0.0)

    def _await_replies(self, pipeline: Pipeline, delay_s: float) -> None:
        """Delay the queued commands until `pipeline` has the replies to all that it has sent, and `delay_s` has passed.

        Replies arrive in order, so this sends a PING and waits for its reply. Only the first call for a pipeline has an
        effect.
        """
        if pipeline not in self._awaited_pipelines:
            self._awaited_pipelines.add(pipeline)
            ping = pipeline.send_control("PING")
            if ping is not None:
                self._awaited_count += 1
                ping.add_done_callback(self._count_down)
            if delay_s:
                self._awaited_count += 1
                self._loop.call_later(delay_s, self._count_down)

    def _count_down(self, _: object = None) -> None:
        """Note that one awaited PING or delay has ended.

        After the last one, restore the route and send all commands, the rejected ones first. A script fails instead if
        an earlier one with the same first key (`ordered_by`) has failed for good.
        """
        self._awaited_count -= 1
        if self._awaited_count == 0:
            for slot in self.slots:
                self._route_table.restore_route(self._routes, slot)
            for command in (*self._retried_commands, *self._new_commands):
                if failure := self._failure_by_key.get(command.ordered_by):
                    command.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER, failure)
                elif not command.done():
                    self._route_table.route(command)

    def close(self) -> None:
        """Fail all commands."""
        for command in (*self._retried_commands, *self._new_commands):
            command.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The storage was closed.")

"""Where the commands of each hash slot go: to a pipeline of its master, or to a `RetryQueue` in its place."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.acked_pipeline import AckedCommand
from redbroker.engine.redis.command import Command
from redbroker.engine.redis.pipeline import Pipeline
from redbroker.engine.redis.routing.node import Node
from redbroker.engine.redis.routing.retry_queue import RetryQueue
from redbroker.engine.slots import SLOTS
from redbroker.settings.config import Settings

ATTEMPTS_MIN = 5

Route = Pipeline | RetryQueue


class Refusal(NamedTuple):
    """A route that fails every command.

    It replaces all routes if this version of RedBroker is too old for the data in Redis, and would misread it.
    """

    message: str

    def submit(self, command: Command) -> None:
        """Fail the command."""
        command.fail(ErrorCode.UNSUPPORTED_VERSION, self.message)


class RouteTable:
    """The master and the two routes of each hash slot.

    For a single server, each list has one item, which all slots share. So all its commands stay in order.
    """

    def __init__(self, settings: Settings, *, has_voters: bool) -> None:
        self.slot_mask = 0
        """`slot & slot_mask` is the index of a slot in the lists."""
        self.owners: list[Node] = []
        """The master of each slot."""
        self.direct: list[Route] = []
        """The route of each slot for commands that do not wait for replicas."""
        self.acked: list[Route] = []
        """The route of each slot for scripts that wait for replicas."""
        self.refusal: Refusal | None = None
        """If it is set, it receives all new commands."""
        self._settings = settings
        tool = "redbroker cluster status" if has_voters else "redbroker doctor"
        self._no_master = f"Redis is moving slots or failing over; try again. If this lasts, {tool} shows the cause."
        self._loop = asyncio.get_running_loop()
        self._slot_by_master: dict[str, int] = {}  # computed from `owners`; empty after they have changed

    def separate_slots(self) -> None:
        """Give each slot its own item in the lists, unless it has one. All keep the master and routes they shared.

        With a single server, each list has one item, and `slot_mask` is 0. Call this for a cluster. A `RetryQueue` then
        stands in for all slots, and must restore each of them when it ends.
        """
        if self.slot_mask:
            return
        for route in (*self.direct, *self.acked):
            if isinstance(route, RetryQueue):
                route.slots = range(SLOTS)
        self.slot_mask = SLOTS - 1
        self.owners *= SLOTS
        self.direct *= SLOTS
        self.acked *= SLOTS

    def get_owner(self, slot: int) -> Node:
        """Return the master of a slot."""
        return self.owners[slot & self.slot_mask]

    def get_slot_by_master(self) -> dict[str, int]:
        """Return one slot of each master, by the master's address."""
        if not self._slot_by_master:
            slot_by_node = {node: slot for slot, node in enumerate(self.owners)}
            self._slot_by_master = {str(node.address): slot for node, slot in slot_by_node.items()}
        return dict(self._slot_by_master)

    def set_owner(self, first_slot: int, last_slot: int, node: Node) -> None:
        """Make `node` the master of a range of slots.

        This does not change where their commands go yet: `rebuild` or `restore_route` does that.
        """
        self.owners[first_slot : last_slot + 1] = [node] * (last_slot + 1 - first_slot)
        self._slot_by_master = {}

    def rebuild(self) -> None:
        """Route each slot to its master, unless a `RetryQueue` holds its commands."""
        self._slot_by_master = {}
        # The lists stay the same objects, because retry queues refer to them.
        self.direct[:] = _keep_retry_queues(self.direct, [node.pipeline for node in self.owners])
        self.acked[:] = _keep_retry_queues(self.acked, [node.acked for node in self.owners])

    def select_routes(self, command: Command) -> list[Route]:
        """Return `acked` for a script that waits for replicas, and `direct` for any other command."""
        return self.acked if isinstance(command, AckedCommand) and command.waits else self.direct

    def get_route(self, command: Command) -> Route:
        """Return where a command would go now."""
        return self.select_routes(command)[command.slot & self.slot_mask]

    def route(self, command: Command) -> None:
        """Submit a command to the node that serves its slot now."""
        self.get_route(command).submit(command)

    def restore_route(self, routes: list[Route], slot: int) -> None:
        """Replace the slot's `RetryQueue` in `routes` by the pipeline to its master."""
        owner = self.owners[slot]
        routes[slot] = owner.acked if routes is self.acked else owner.pipeline

    # --- sending again -------------------------------------------------------------------------------------------

    def retry(self, pipeline: Pipeline, command: Command, delay_s: float = 0.0, *, failure: str = "") -> None:
        """Send a command again, in order, after `pipeline` has the replies to all commands sent before.

        If its retries have ended, it fails instead, and so do later scripts with the same first key. `failure` is the
        message of their error, if the cause is known.
        """
        failure = failure or self._no_master
        may_retry = self.admit_retry(command, failure)
        if not may_retry and command.ordered_by is None:  # it has failed, and no later command depends on it
            return
        queue = self.get_route(command)
        if not isinstance(queue, RetryQueue):
            routes = self.select_routes(command)
            slot = command.slot & self.slot_mask
            queue = RetryQueue(self, routes, slot, self._settings.storage_pending_max)
            routes[slot] = queue
        if may_retry:
            queue.retry(pipeline, command, delay_s)
        elif command.ordered_by is not None:
            queue.fail_later(pipeline, command.ordered_by, failure)

    def retry_unanswered(self, command: Command) -> bool:
        """Add a command of a lost connection to its slot's `RetryQueue`. Returns False if there is none."""
        queue = self.get_route(command)
        if not isinstance(queue, RetryQueue):
            return False
        queue.retry_unanswered(command)
        return True

    def admit_retry(self, command: Command, failure: str) -> bool:
        """Count an attempt, and return whether the command may be sent again.

        After `ATTEMPTS_MIN` attempts and `storage_retry_ms`, fail it with the message `failure`, and return False.
        """
        now = self._loop.time()
        if command.retry_until_s is None:
            command.retry_until_s = now + self._settings.storage_retry_ms / 1000
        command.attempts += 1
        if command.attempts > ATTEMPTS_MIN and now >= command.retry_until_s:
            command.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER, failure)
            return False
        return True

    def close(self) -> None:
        """Fail the commands in all retry queues."""
        for routes in (self.direct, self.acked):
            for route in routes:
                if isinstance(route, RetryQueue):
                    route.close()


def _keep_retry_queues(old_routes: list[Route], pipelines: Sequence[Pipeline]) -> list[Route]:
    """Return the new route of each slot: its `RetryQueue` in `old_routes` if it has one, otherwise its pipeline."""
    if not any(isinstance(route, RetryQueue) for route in old_routes):
        return list(pipelines)
    return [
        route if isinstance(route, RetryQueue) else pipeline
        for route, pipeline in zip(old_routes, pipelines, strict=True)
    ]

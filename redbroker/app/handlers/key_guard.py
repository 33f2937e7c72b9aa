"""Keeps a record of a retry topic from running at the same time as another record with its key.

The executor orders the records of one partition, and a retry comes from another one. So a handler first waits for those
handlers that have started before it and share a key with it, if one of the two has a retry. No handler waits for a
later one, so there is no deadlock, and a busy key cannot keep its retry waiting. A handler that waits for an outage
leaves the guard, and begins as a new one afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

from redbroker.client.types import ConsumerRecord

RunningHandler = tuple[asyncio.Task[None], ConsumerRecord | list[ConsumerRecord]]
"""The task of a handler, and its record or its batch."""


class KeyGuard:
    """Lets the handlers of one subscription wait for each other. `topic` is the topic of that subscription."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self.retry_keys: dict[asyncio.Task[None], set[bytes]] = {}
        """The keys of each handler that has records of a retry topic. While it is empty, no other one has to wait."""
        self._exits: dict[asyncio.Task[None], asyncio.Future[None]] = {}  # of the handlers that others wait for
        self.list_running: Callable[[], Iterable[RunningHandler]] = tuple
        """Returns the handlers of the executor, the oldest first."""

    async def wait_for_keys(self, records: Sequence[ConsumerRecord]) -> None:
        """Wait until the calling task may handle these records of one partition. Call it first in that task."""
        keys = {record.key for record in records if record.key is not None}
        if not keys:
            return
        if records[0].topic == self._topic:
            earlier_tasks = [task for task, retry_keys in self.retry_keys.items() if not keys.isdisjoint(retry_keys)]
        else:
            own_task = asyncio.current_task()
            assert own_task is not None
            self.retry_keys[own_task] = keys
            own_task.add_done_callback(self._remove)
            earlier_tasks = self._find_earlier_tasks(own_task, keys)
        if earlier_tasks:
            await asyncio.wait([self._watch_exit(task) for task in earlier_tasks])

    def leave(self) -> None:
        """Let no handler wait for the calling task any more: its call has ended, although the task goes on."""
        task = asyncio.current_task()
        assert task is not None
        task.remove_done_callback(self._remove)
        self._remove(task)

    def _watch_exit(self, task: asyncio.Task[None]) -> asyncio.Future[None]:
        """Return a future that is done when a handler has ended or left."""
        if task not in self._exits:
            self._exits[task] = asyncio.get_running_loop().create_future()
            task.add_done_callback(self._remove)
        return self._exits[task]

    def _remove(self, task: asyncio.Task[None]) -> None:
        self.retry_keys.pop(task, None)
        if task in self._exits:
            self._exits.pop(task).set_result(None)

    def _find_earlier_tasks(self, own_task: asyncio.Task[None], keys: set[bytes]) -> list[asyncio.Task[None]]:
        """Return the running handlers that have started before `own_task`, and have a record with one of these keys."""
        earlier_tasks = []
        for task, work in self.list_running():
            if task is own_task:
                break
            records = work if isinstance(work, list) else [work]
            if any(record.key in keys for record in records):
                earlier_tasks.append(task)
        return earlier_tasks

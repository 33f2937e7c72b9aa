"""Keeps a record of a retry topic from running at the same time as another record with its key.

The executor orders the records of one partition, and a retry comes from another one. So a handler first waits for those
handlers that have started before it and share a key with it, if one of the two has a retry. No handler waits for a
later one, so there is no deadlock, and a busy key cannot keep its retry waiting.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence

from redbroker.client.types import ConsumerRecord

RunningHandler = tuple[asyncio.Task[None], list[ConsumerRecord]]
"""The task of a handler, and its record or its batch."""


class KeyGuard:
    """Lets the handlers of one subscription wait for each other.

    topic         the topic of that subscription
    list_running  returns the handlers of the executor, the oldest first
    """

    def __init__(self, topic: str, list_running: Callable[[], Iterable[RunningHandler]]) -> None:
        self._topic = topic
        self._list_running = list_running
        self.retry_keys: dict[asyncio.Task[None], set[bytes]] = {}
        """The keys of each handler that has records of a retry topic. While it is empty, no other one has to wait."""

    async def wait_for_keys(self, records: Sequence[ConsumerRecord]) -> None:
        """Wait until the calling task may handle these records of one partition. Call it first in that task.

        A retry comes from another partition than the other records of its key, and must not run together with them.
        """
        keys = {record.key for record in records if record.key is not None}
        if not keys:
            return
        if records[0].topic == self._topic:  # no retries, so only running retries can be in their way
            earlier_tasks = [task for task, retry_keys in self.retry_keys.items() if not keys.isdisjoint(retry_keys)]
        else:  # retries wait for all earlier handlers of their keys, and later ones wait for them
            own_task = asyncio.current_task()
            assert own_task is not None
            self.retry_keys[own_task] = keys
            own_task.add_done_callback(self.retry_keys.pop)
            earlier_tasks = self._find_earlier_tasks(own_task, keys)
        if earlier_tasks:
            await asyncio.wait(earlier_tasks)

    def _find_earlier_tasks(self, own_task: asyncio.Task[None], keys: set[bytes]) -> list[asyncio.Task[None]]:
        """Return the running handlers that have started before `own_task`, and have a record with one of these keys."""
        earlier_tasks = []
        for task, records in self._list_running():
            if task is own_task:
                break
            if any(record.key in keys for record in records):
                earlier_tasks.append(task)
        return earlier_tasks

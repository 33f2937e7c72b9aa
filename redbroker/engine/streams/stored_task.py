"""One task of a stream application in Redis. Only its owner changes it, with one script per commit.

stored = StoredTask(storage, durability, keys)
taken = await stored.take("app-1", producer_id)        # later commits of earlier owners are rejected
changes = Changes()
changes.add("HSET", keys.store("spend"), [b"u42", b"17"])
await stored.commit(changes)                           # all of them, or nothing
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.keys import TaskKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Argument, Storage


log = logging.getLogger(__name__)

ARGUMENTS_MAX = 4_000
"""Arguments of one command in a script. Lua can pass about 8,000."""
VALUE_BYTES = 1 << 20
"""Larger values are the state of a key with very many records. Each commit has all of it, also for a single record."""
RETRY_S = 0.1
EXPLAIN_AFTER = 50
"""From so many attempts on, the log explains why a task waits."""
LOST = frozenset({ErrorCode.PRODUCER_FENCED, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER})
"""With these errors, the caller does not own the task any more, or must take it again."""


HasTooMany = Callable[[Sequence[Mapping[bytes, bytes | None]]], bool]


class Taken(NamedTuple):
    """A task as its new owner finds it: the fields of `task` (see keys.py), and the outputs in its outbox."""

    fields: dict[str, bytes]
    outbox: list[bytes]


class Changes:
    """Redis commands that one commit runs together."""

    __slots__ = ("keys", "words")

    def __init__(self) -> None:
        self.keys: dict[bytes, int] = {}  # their positions in KEYS; 1 is the task
        self.words: list[Argument] = []

    def add(self, command: str, key: bytes, arguments: Sequence[Argument], step: int = 1) -> None:
        """Run a command. Many arguments are split between several calls, in multiples of `step`."""
        place = self.keys.setdefault(key, len(self.keys) + 2)
        most = ARGUMENTS_MAX // step * step
        for first in range(0, max(1, len(arguments)), most):
            part = arguments[first : first + most]
            self.words += command, place, len(part), *part

    @property
    def nbytes(self) -> int:
        """The size of all keys and values, as far as a smaller batch would have a smaller one."""
        return sum(min(len(each), VALUE_BYTES) for each in self.words if isinstance(each, bytes))


class StoredTask:
    """A task, as its owner uses it. `epoch` is 0 until `take`."""

    def __init__(self, storage: Storage, durability: Durability, keys: TaskKeys, timeout_ms: int) -> None:
        self.storage = storage
        self.keys = keys
        self._durability = durability
        self._timeout_ms = timeout_ms
        self._slot = key_slot(keys.task)
        self._commit = script("commit_task")
        self._attempts = Attempts(f"The task {keys.stem.decode()} cannot commit")
        self.epoch = 0
        self.number = 0
        self.error: KafkaError | None = None
        """Why the commit is repeated now."""

    async def take(self, owner: str, producer_id: int) -> Taken:
        """Become the owner. The result is on as many copies as acks=all requires."""
        keys = (self.keys.task, self.keys.outbox)
        fields, outbox = await self._durability.write(self.storage, "take_task", keys, (owner, producer_id))
        task = parse_hash(fields)
        self.epoch, self.number = int(task["epoch"]), int(task["commit"])
        return Taken(task, outbox)

    async def commit(self, changes: Changes) -> None:
        """Store changes on as many copies as acks=all requires. Retries until that has succeeded.

        Raises PRODUCER_FENCED if another process owns the task, and OUT_OF_ORDER_SEQUENCE_NUMBER if a failover has lost
        commits. In both cases nothing is stored.
        """
        self.number += 1
        keys = (self.keys.task, *changes.keys)
        words = (self.epoch, self.number, *changes.words)
        while True:
            replicas = self._durability.copies(None, self._slot) - 1
            try:
                _, acked = await self.storage.run_acked(
                    self._commit, keys, words, replicas=replicas, timeout_ms=self._timeout_ms
                )
                if acked >= replicas:
                    self.error = None
                    return
                error = KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "Too few copies have it.")
            except KafkaError as failure:
                if not failure.retriable:
                    raise
                error = failure
            self.error = error
            await self._attempts.pause(error)


class StateError(KafkaError):
    """The state of a task cannot be read. The record that needs it is not the reason."""


class StateReads:
    """Reads the state of a task. While Redis is unreachable, calls wait.

    `has_too_many` returns whether a store should forget values that it has read, because they need too much memory.
    While `written` is a list, stores add four items for each change: their values, the key, and its value before and
    after. With a tuple for each, Python would collect garbage much more often.
    """

    def __init__(self, storage: Storage, keys: TaskKeys, has_too_many: HasTooMany) -> None:
        self.has_too_many = has_too_many
        self.written: list[Any] | None = None
        self._storage = storage
        self._attempts = Attempts(f"The task {keys.stem.decode()} cannot read its state")

    async def call(self, key: bytes, *command: Argument) -> Any:
        """The reply to a command. Raises StateError if repeating it does not help."""
        while True:
            try:
                return await self._storage.call(key, *command)
            except KafkaError as error:
                if not error.retriable:
                    raise StateError(error.code, error.message) from error
                await self._attempts.pause(error)


class Attempts:
    """The pause between attempts. After `EXPLAIN_AFTER` of them, a warning explains what waits."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._count = 0

    async def pause(self, error: KafkaError) -> None:
        """Wait after an attempt that has failed."""
        self._count += 1
        level = logging.INFO if self._count % EXPLAIN_AFTER else logging.WARNING
        log.log(level, "%s, and retries: %s", self._what, error)
        await asyncio.sleep(RETRY_S)

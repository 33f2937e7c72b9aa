"""One task of a stream application in Redis. Only its owner changes it, with one script per commit.

stored = StoredTask(storage, durability, keys)
taken = await stored.take("app-1", producer_id)        # later commits of earlier owners are rejected
changes = Changes()
changes.add("HSET", keys.store("spend"), [b"u42", b"17"])
await stored.commit(changes)                           # all of them, or nothing
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import parse_hash
from redbroker.features.streams import LUA

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Argument, Storage
    from redbroker.features.streams.storage.keys import TaskKeys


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
MARK_IS_LOST = -1
"""A result of commit_task.lua."""
Standstill = Literal["failed", "paused"]
"""Why a task stands still: a failure holds it, or it sends no more while a failure holds another task."""
STANDSTILL_FIELDS = ("epoch", "commit", "failed", "paused")


HasTooMany = Callable[[Sequence[Mapping[bytes, bytes | None]]], bool]


def make_lost_commits_error() -> KafkaError:
    """Return the error with which commit_task.lua rejects a commit after lost ones."""
    return KafkaError(ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, "Redis has lost commits of this task.")


class TakenTask(NamedTuple):
    """A task as its new owner finds it: the fields of `task` (see keys.py), and the outputs in its outbox."""

    fields: dict[str, bytes]
    outbox: list[bytes]


class Changes:
    """Redis commands that one commit runs together."""

    __slots__ = ("keys", "script_args")

    def __init__(self) -> None:
        self.keys: dict[bytes, int] = {}  # their positions in KEYS; 1 is the task
        self.script_args: list[Argument] = []  # for each call: command, position of its key, argument count, arguments

    def add(self, command: str, key: bytes, arguments: Sequence[Argument], step: int = 1) -> None:
        """Add a Redis command on `key` to the commit.

        Lua limits the number of arguments, so a long command is split into several calls. `step` is how many arguments
        belong together and must stay in one call: 2 for the fields and values of HSET.
        """
        # Lua counts KEYS from 1, and the first one is the key of the task.
        key_position = self.keys.setdefault(key, len(self.keys) + 2)
        chunk_size = ARGUMENTS_MAX // step * step
        for start in range(0, max(1, len(arguments)), chunk_size):  # a command without arguments is one call, too
            chunk = arguments[start : start + chunk_size]
            self.script_args += command, key_position, len(chunk), *chunk

    @property
    def nbytes(self) -> int:
        """The size of all fields and values in the commands, where each counts with at most `VALUE_BYTES`.

        A larger value is the state of one key with very many records. Every commit that changes it has all of it, so
        processing fewer records per commit would not help.
        """
        sizes = [len(argument) for argument in self.script_args if isinstance(argument, bytes)]
        return sum([size if size < VALUE_BYTES else VALUE_BYTES for size in sizes])  # `min` would take twice as long


class StoredTask:
    """A task, as its owner uses it. `epoch` is 0 until `take`."""

    def __init__(self, storage: Storage, durability: Durability, keys: TaskKeys, timeout_ms: int) -> None:
        self.storage = storage
        self.keys = keys
        self._durability = durability
        self._timeout_ms = timeout_ms
        self._slot = key_slot(keys.task)
        self._commit_script = script("commit_task", LUA)
        self._retry_delay = RetryDelay(f"The task {keys.stem.decode()} cannot commit")
        self.epoch = 0
        self.commit_number = 0  # of the last commit
        self._confirmed_number = 0  # of the last commit that is stored for certain
        self.error: KafkaError | None = None
        """Why the commit is repeated now."""

    async def take(self, owner: str, producer_id: int) -> TakenTask:
        """Become the owner of the task, and return its stored fields and outbox. Commits of earlier owners now fail.

        The change is on as many copies as acks=all requires.
        """
        keys = (self.keys.task, self.keys.outbox)
        fields, outbox = await self._durability.write(self.storage, "take_task", keys, (owner, producer_id), folder=LUA)
        task = parse_hash(fields)
        self.epoch = int(task["epoch"])
        self.commit_number = int(task["commit"])
        self._confirmed_number = self.commit_number
        return TakenTask(task, outbox)

    async def has_lost_commits(self) -> bool:
        """Return whether Redis lacks a commit that it has confirmed. Raises KafkaError."""
        confirmed_number = self._confirmed_number  # now: a commit may end meanwhile
        stored_number = await self.storage.call(self.keys.task, "HGET", self.keys.task, "commit", fail_fast=True)
        return int(stored_number or 0) < confirmed_number

    async def mark(self, standstill: Standstill) -> None:
        """Store why the task stands still. Its next commit or its next owner ends that. Raises KafkaError."""
        value = f"{self.epoch} {self._confirmed_number}"
        await self.storage.call(self.keys.task, "HSET", self.keys.task, standstill, value)

    async def commit(self, changes: Changes, check: Callable[[], Awaitable[None]] | None = None) -> None:
        """Store changes on as many copies as acks=all requires. Retries until that has succeeded.

        Raises PRODUCER_FENCED if another process owns the task, and OUT_OF_ORDER_SEQUENCE_NUMBER if a failover has lost
        commits. In both cases nothing is stored.

        `check` raises if other keys forbid this commit, whose script can read only one hash slot. If Redis returns to
        older data between the check and the commit, the check is repeated.
        """
        self.commit_number += 1
        keys = (self.keys.task, *changes.keys)
        mark = "" if check is None else f"{self.epoch} {self.commit_number}"
        args = (self.epoch, self.commit_number, mark, *changes.script_args)
        is_checked = False
        while True:
            replicas = self._durability.required_copies(topic=None, slot=self._slot) - 1
            try:
                if check is not None and not is_checked:
                    await self.storage.run(script("mark_task", LUA), (self.keys.task,), (self.epoch, mark))
                    await check()
                    is_checked = True
                result, acked = await self.storage.run_acked(
                    self._commit_script, keys, args, replicas=replicas, timeout_ms=self._timeout_ms
                )
                if result == MARK_IS_LOST:
                    is_checked = False
                    continue
                if acked >= replicas:
                    self._confirmed_number = self.commit_number
                    self.error = None
                    return
                error = KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "Too few copies have it.")
            except KafkaError as failure:
                if not failure.retriable:
                    raise
                error = failure
            self.error = error
            await self._retry_delay.wait_after(error)


def needs_new_start(error: KafkaError) -> bool:
    """Return whether an error can pass if the task is taken again, and continues after its last commit."""
    return error.retriable or error.code in LOST


def is_marked(stored: Mapping[str, bytes | None], standstill: Standstill) -> bool:
    """Return whether a task stands still for this reason, given the `STANDSTILL_FIELDS` of its hash."""
    mark = stored[standstill]
    return mark is not None and mark.split() == [stored["epoch"], stored["commit"]]


class StateError(KafkaError):
    """The state of a task cannot be read. The record that needs it is not the reason."""


class StateReads:
    """Reads the state of a task. While Redis is unreachable, calls wait.

    `has_too_many` returns whether a store should forget values that it has read, because they need too much memory.

    While `written` is a list, the stores record each change in it as four consecutive items: the store's dict of
    values, the key, the value before, and the value after. The list is flat because a tuple for each change would make
    Python collect garbage much more often.
    """

    def __init__(self, storage: Storage, keys: TaskKeys, has_too_many: HasTooMany) -> None:
        self.has_too_many = has_too_many
        self.written: list[Any] | None = None
        self._storage = storage
        self._retry_delay = RetryDelay(f"The task {keys.stem.decode()} cannot read its state")

    async def call(self, key: bytes, *command: Argument) -> Any:
        """Send a command and return its reply. Retry while the error is retriable; raise others as StateError."""
        while True:
            try:
                return await self._storage.call(key, *command)
            except KafkaError as error:
                if not error.retriable:
                    raise StateError(error.code, error.message) from error
                await self._retry_delay.wait_after(error)


class RetryDelay:
    """The delay between attempts. Every `EXPLAIN_AFTER` of them, a warning says what waits."""

    def __init__(self, problem: str) -> None:
        self._problem = problem
        self._backoff = Backoff(RETRY_S)

    async def wait_after(self, error: KafkaError) -> None:
        """Log a failed attempt, and sleep before the next one."""
        failure_count = self._backoff.failures + 1
        level = logging.WARNING if failure_count % EXPLAIN_AFTER == 0 else logging.INFO
        log.log(level, "%s, and retries: %s", self._problem, error)
        await self._backoff.sleep()

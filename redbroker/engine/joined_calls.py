"""Joins the calls of a script that are made in one iteration of the event loop into one call to Redis.

The calls share the fixed cost of a command, in this process and in Redis. Each keeps its own reply and its own error,
and none waits longer than this iteration.

Only join scripts that can run twice, and that do not read INFO. A call is sent after the commands that go to the
storage directly in the same iteration, so await it before you send one that depends on it.
"""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import ensure_own_future
from redbroker.base.errors import KafkaError
from redbroker.engine.scripts import LUA, Script, joined_script, script
from redbroker.engine.slots import key_slot

if TYPE_CHECKING:
    from redbroker.engine.storage import Argument, Storage


CALLS_MAX = 64
"""So many calls are joined at most, because Redis serves no other client while a script runs."""
EARLY_CALLS = 16
"""If no joined call waits for its reply, so many are sent at once. Redis then works while the process makes more."""
DATA_BYTES_MAX = 4096
"""A call with more data is sent alone. A full Redis checks only the first write of a script, and must reject it."""
ANY_SLOT = -1
NOT_ACKED = -1


class CallKind(NamedTuple):
    """What calls must have in common to be joined. `replicas` is `NOT_ACKED` for the calls of `run`."""

    name: str
    key_count: int
    argument_count: int
    slot: int
    replicas: int
    timeout_ms: int


Call = tuple[Sequence[bytes], Sequence["Argument"], asyncio.Future[Any]]
"""The keys and the arguments of a call, and the future of its reply."""


class JoinedCalls:
    """Runs scripts as `Storage` does, but with few commands if there are many calls at once.

    On a single server, calls with keys of any slots are joined. Otherwise only those of one slot are. If calls
    hardly ever have the same slot, pass `share_slots=False`: where slots cannot be mixed, they are then sent at once.
    `folder` has the scripts.
    """

    def __init__(self, storage: Storage, *, share_slots: bool = True, folder: Path = LUA) -> None:
        self._folder = folder
        self._storage = storage
        self._share_slots = share_slots
        self._waiting: dict[tuple[str, int, int, int, int, int], list[Call]] = {}
        self._was_rejected = False
        self._unanswered_count = 0

    @property
    def mixes_slots(self) -> bool:
        """Whether calls with keys of different slots are joined."""
        return self._storage.mixes_slots and not self._storage.cluster and not self._was_rejected

    def run(
        self, name: str, keys: Sequence[bytes], args: Sequence[Argument], *, data_bytes: int = 0
    ) -> asyncio.Future[Any]:
        """Run the script `name`, and return the future of its reply. `data_bytes` is the size of what it stores."""
        return self.run_acked(name, keys, args, replicas=NOT_ACKED, timeout_ms=0, data_bytes=data_bytes)

    def run_acked(
        self,
        name: str,
        keys: Sequence[bytes],
        args: Sequence[Argument],
        *,
        replicas: int,
        timeout_ms: int,
        data_bytes: int = 0,
    ) -> asyncio.Future[Any]:
        """Run the script `name`, and wait for replicas. The result is the reply, and how many have acknowledged.

        The call waits until the next iteration of the event loop, to be sent in one command with others of its kind. It
        is sent alone and at once if it stores much data, or if it could only be joined with calls of its own hash slot
        and those are rare (`share_slots=False`).
        """
        mixes_slots = self.mixes_slots
        slot = ANY_SLOT if mixes_slots or not self._share_slots else key_slot(keys[0])
        kind = name, len(keys), len(args), slot, replicas, timeout_ms  # a `CallKind` for each call would be slower
        if data_bytes > DATA_BYTES_MAX or not (mixes_slots or self._share_slots):
            return self._submit(CallKind(*kind), script(name, self._folder), keys, args)
        loop = asyncio.get_running_loop()
        calls = self._waiting.get(kind)
        if calls is None:
            if not self._waiting:
                loop.call_soon(self._send_waiting)
            calls = []
            self._waiting[kind] = calls
        future = loop.create_future()
        calls.append((keys, args, future))
        if len(calls) == EARLY_CALLS and not self._unanswered_count:  # let Redis work while more calls are made
            self._send_waiting()
        return future

    def _send_waiting(self) -> None:
        """Send the calls that wait, except those that were cancelled meanwhile."""
        waiting = self._waiting
        self._waiting = {}
        slots = set[int]()
        for fields, all_calls in waiting.items():
            kind = CallKind(*fields)
            slots.add(kind.slot)
            calls = [call for call in all_calls if not call[2].done()]  # `call[2]` is its future
            for start in range(0, len(calls), CALLS_MAX):
                self._send_joined(kind, calls[start : start + CALLS_MAX])
        for slot in slots:
            self._storage.flush(slot)

    def _send_joined(self, kind: CallKind, calls: list[Call]) -> None:
        """Send several calls as one script, which runs them one after another. `_receive_joined` splits its reply."""
        if len(calls) == 1:
            self._send_alone(kind, calls)
            return
        all_keys, all_args, _ = zip(*calls, strict=True)
        key_layout, keys = pack_columns(all_keys)
        argument_layout, args = pack_columns(all_args)
        try:
            reply = self._submit(
                kind, joined_script(kind.name, self._folder), keys, [*args, len(calls), key_layout, argument_layout]
            )
        except Exception:  # an argument cannot be encoded, and only its own call may fail
            self._send_alone(kind, calls)
        else:
            self._unanswered_count += 1
            reply.add_done_callback(partial(self._receive_joined, kind, calls))

    def _receive_joined(self, kind: CallKind, calls: list[Call], reply: asyncio.Future[Any]) -> None:
        """Give each call its reply. One that has failed is sent again alone, so that the storage handles its error."""
        self._unanswered_count -= 1
        if reply.cancelled() or reply.exception() is not None:
            self._handle_failure(kind, calls, reply)
            return
        if kind.replicas == NOT_ACKED:
            results, failed_indexes = reply.result()
        else:
            (replies, failed_indexes), acked = reply.result()
            results = [(call_reply, acked) for call_reply in replies]
        for index, (_, _, future) in enumerate(calls):
            if index not in failed_indexes and not future.done():
                future.set_result(results[index])
        self._send_alone(kind, [calls[index] for index in failed_indexes])

    def _handle_failure(self, kind: CallKind, calls: list[Call], reply: asyncio.Future[Any]) -> None:
        """Fail all calls if Redis is unavailable. If it has rejected the joined call as such, send each alone.

        After a rejection, `_was_rejected` keeps later calls of different hash slots from being joined.
        """
        error = None if reply.cancelled() else reply.exception()
        if isinstance(error, KafkaError) and not error.retriable:
            self._was_rejected = True  # a proxy rejects keys of several slots, perhaps in its own words
            self._send_alone(kind, calls)
            return
        for _, _, future in calls:
            copy_outcome(future, reply)

    def _send_alone(self, kind: CallKind, calls: list[Call]) -> None:
        """Send each call that is not cancelled as a command of its own, and pass its outcome to its future."""
        for keys, args, future in calls:
            if future.done():
                continue
            try:
                reply = self._submit(kind, script(kind.name, self._folder), keys, args)
            except Exception as error:
                future.set_exception(error)
            else:
                reply.add_done_callback(partial(copy_outcome, future))

    def _submit(
        self, kind: CallKind, lua_script: Script, keys: Sequence[bytes], args: Sequence[Argument]
    ) -> asyncio.Future[Any]:
        if kind.replicas == NOT_ACKED:
            reply = self._storage.run(lua_script, keys, args)
        else:
            reply = self._storage.run_acked(lua_script, keys, args, replicas=kind.replicas, timeout_ms=kind.timeout_ms)
        return ensure_own_future(reply)


def pack_columns[T](rows: Iterable[Sequence[T]]) -> tuple[str, list[T]]:
    """Return the layout and the values of rows of equal length, column by column, for lua/lib/joined_calls.lua.

    A column whose values are all equal has only one of them, and `=` in the layout. Any other column has `*`.
    """
    layout = ""
    values: list[T] = []
    for column in zip(*rows, strict=True):
        if column.count(column[0]) == len(column):
            layout += "="
            values.append(column[0])
        else:
            layout += "*"
            values += column
    return layout, values


def copy_outcome(future: asyncio.Future[Any], reply: asyncio.Future[Any]) -> None:
    """End `future` as `reply` has ended, unless its caller has cancelled it."""
    if reply.cancelled():
        future.cancel()
    elif future.done():
        return
    elif (error := reply.exception()) is not None:
        future.set_exception(error)
        future.exception()  # marks it as retrieved: its caller may be cancelled before it continues
    else:
        future.set_result(reply.result())

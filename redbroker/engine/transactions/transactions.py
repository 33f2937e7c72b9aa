"""The transaction coordinator. Transactions live in Redis, so any process can serve any transactional id.

    AddPartitionsToTxn, …   Transactions.add ─► state machine ─► swap_transaction.lua, on all copies
    EndTxn                  Transactions.end ─► the same ─► markers (markers.py) ─► response

The state machine in `redbroker/machines/transaction.py` has the rules. This module loads a transaction, applies an
event, and stores the result by compare and set.

The outcome of a transaction is on all copies before its first marker is written. So a failover cannot change it after a
consumer has seen it. Having read an outcome proves nothing: the copies may not have it yet, or Redis may have replaced
this master. Therefore each read for an event also writes, and waits for all copies. The cache only has what they had.

If one server is the only copy, the outcome and the markers of a small transaction share one round trip. Redis then
writes a marker only if the call before it has stored the outcome.

A transaction begins only after all markers of the one before are stored. `Complete` needs no request of its own: the
next event of the transactional id stores it, or `_store_completed` after a moment.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.background import Tasks, stop
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.errors import STORAGE_ERRORS
from redbroker.engine.keys import MetaKeys, TransactionKeys
from redbroker.engine.metadata.creators import Creators
from redbroker.engine.metadata.list_copy import ListCopy
from redbroker.engine.scripts import script
from redbroker.machines.transaction import (
    ONGOING,
    UNFINISHED,
    Abort,
    Add,
    Complete,
    End,
    Event,
    Finish,
    InitProducer,
    ProducerEpoch,
    Transaction,
    step,
)

if TYPE_CHECKING:
    from redbroker.engine.health.expiry import Expiry
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.engine.transactions.markers import Markers
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

CACHED_MAX = 10_000
"""Most transactional ids in the cache of this process."""
ATTEMPTS = 30
BACKOFF_S = 0.002
RETRY_S = 0.1
"""The first pause before missing markers are written again. It doubles up to `RETRY_MAX_S`."""
RETRY_MAX_S = 2.0
MARKER_ATTEMPTS = 30
ANSWER_S = 0.05
"""EndTxn waits this long for the markers. The outcome is certain before, but the next transaction needs them."""
AT_ONCE_MAX = 10
"""Most partitions, and most groups, whose markers are sent together with the outcome."""
FINISH_S = 2.0
"""How long other requests wait for missing markers."""
STORE_S = 0.1
ADDED_S = 1.0
"""For how long the cache shows that a transaction has a group. After a restore, a group can lack its marker."""
FORGOTTEN_MS = 1_000
"""How long Redis keeps a transactional id that is not used again."""
CLOSE_S = 1.0
READ_AT_ONCE = 100
LISTED_AT_ONCE = 2_000
"""How many words of the list are decoded before other tasks may run."""
ID_BYTES_MAX = 1_000
"""Kafka allows 32,767. But workers read the list of all ids, and partitions store those of their producers."""


LOST_RACE = object()
"""Instead of a response: another process has changed the transaction, so the event must be applied again."""


def unpack(value: bytes) -> Transaction | None:
    """Decode a stored value. It is empty if the transactional id is unknown.

    If only a later version can read it, its state is one that this version does not know.
    """
    try:
        return Transaction.from_json(orjson.loads(value)) if value else None
    except (AttributeError, KeyError, TypeError, ValueError):
        return Transaction(ProducerEpoch(-1, -1), 60_000, "Unknown")


class CachedTransaction:
    """A transactional id as all copies had it when this process last used it.

    `version` is None if it is unknown what Redis has, and b"0" if it has nothing. `lock` is held during all calls that
    change these two.
    `transaction` can be ahead of Redis: it is complete, but only the next change will store that.
    `finishing` writes the markers. `shared`: another process has changed it since it was last complete.
    """

    __slots__ = ("finishing", "key", "lock", "name", "shared", "stored_s", "transaction", "version")

    def __init__(self, name: str, key: bytes) -> None:
        self.name = name
        self.key = key
        self.version: bytes | None = None
        self.transaction: Transaction | None = None
        self.finishing: asyncio.Task[None] | None = None
        self.shared = False
        self.stored_s = float("-inf")  # when this process began the last change that it has stored
        self.lock = asyncio.Lock()


class Transactions:
    """The transactions of one key space: `engine.transactions`."""

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        durability: Durability,
        markers: Markers,
        new_producer_id: Callable[[], int],
        expiry: Expiry,
    ) -> None:
        self._storage = storage
        self._settings = settings
        self._durability = durability
        self._markers = markers
        self._new_producer_id = new_producer_id
        self._expiry = expiry
        keys = MetaKeys(settings.key_prefix)
        self._ids_key = keys.transactional_ids
        self._creators = Creators(
            storage,
            keys.transactional_ids,
            keys.transactional_id_creators,
            "transactional_ids_max",
            settings.transactional_ids_max,
        )
        self._loop = asyncio.get_running_loop()
        self._cache: dict[str, CachedTransaction] = {}
        self._clocks_ms: dict[str, float] = {}  # by master: its time minus that of the event loop
        self._completed: set[CachedTransaction] = set()  # ahead of Redis
        self._storing: asyncio.Task[None] | None = None
        self._finishing = Tasks()
        self._one_server = not (storage.cluster or storage.keeps_in_sync)
        self._listed: dict[str, int] = {}
        self._ids = ListCopy(storage, keys.transactional_ids, keys.changed_ids, keys.workers)
        self._listed_from: dict[str, bytes] | None = None
        self.ended = {"committed": 0, "aborted": 0, "timed out": 0}
        """For metrics: the transactions that this process has ended."""
        self.maintained: Collection[str] = ()
        """The transactional ids that this process looks after. `Maintenance` sets them."""

    # --- requests ------------------------------------------------------------------------------------------------

    async def init_producer(
        self, name: str, timeout_ms: int, known: ProducerEpoch | None = None, *, outlives_restore: bool = False
    ) -> ProducerEpoch:
        """Begin a session of a transactional id: fence its earlier producers, and abort their open transaction.

        `known` is the producer that the client had before an error (KIP-360). Raises PRODUCER_FENCED if another client
        has initialized the id since, INVALID_TRANSACTION_TIMEOUT, INVALID_REQUEST, COORDINATOR_NOT_AVAILABLE.
        `outlives_restore`: see `InitProducer`.
        """
        check_transactional_id(name)
        longest_ms = self._settings.transaction_timeout_ms_max
        if not 0 < timeout_ms <= longest_ms:
            raise KafkaError(
                ErrorCode.INVALID_TRANSACTION_TIMEOUT,
                f"transaction.timeout.ms must be 1 to {longest_ms} (transaction.max.timeout.ms), not {timeout_ms}.",
            )
        await self._list(name, timeout_ms)
        event = InitProducer(timeout_ms, self._new_producer_id(), known, outlives_restore)
        producer: ProducerEpoch = await self._apply(name, event)
        return producer

    def open_number(self, name: str, producer: ProducerEpoch, partitions: Iterable[tuple[Topic, int]]) -> int | None:
        """The number of the open transaction if this process knows that it has all these partitions, else None.

        It may have ended since. Then the partitions reject batches with this number.
        """
        cached = self._cache.get(name)
        known = None if cached is None else cached.transaction
        if known is None or known.state != ONGOING or known.producer != producer:
            return None
        if all((topic.hex.decode(), number) in known.partitions for topic, number in partitions):
            return known.number
        return None

    def just_added(self, name: str, producer: ProducerEpoch, group: str) -> int | None:
        """The same for a group, if this process has just stored the transaction."""
        cached = self._cache.get(name)
        if cached is None or cached.transaction is None or self._loop.time() - cached.stored_s > ADDED_S:
            return None
        return self.open_number(name, producer, ()) if group in cached.transaction.groups else None

    async def add(
        self,
        name: str,
        producer: ProducerEpoch,
        partitions: Iterable[tuple[Topic, int]] = (),
        groups: Iterable[str] = (),
        *,
        new: bool = True,
    ) -> int:
        """Add partitions and groups to the transaction, and begin one if none is open. Returns its number.

        Without `new`, nothing is added: INVALID_TXN_STATE is raised if one was not added before. Also raises
        INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED, CONCURRENT_TRANSACTIONS (markers of the one before are still
        missing), COORDINATOR_NOT_AVAILABLE.
        """
        added = frozenset((topic.hex.decode(), number) for topic, number in partitions)
        number: int = await self._apply(name, Add(producer, added, frozenset(groups), new))
        return number

    async def end(
        self,
        name: str,
        producer: ProducerEpoch,
        *,
        commit: bool,
        bumps: bool = True,
        number: int | None = None,
        awaited_max: int | None = None,
    ) -> ProducerEpoch:
        """Commit or abort the open transaction. Returns the producer for the next one.

        The outcome is certain then. All records are visible, too, unless writing the markers takes longer than
        `ANSWER_S`, or the transaction has more than `awaited_max` partitions: then they are a moment later.

        If `bumps`, each transaction has its own epoch (KIP-890). Without it, `number` is the transaction that the
        client means. Raises INVALID_TXN_STATE, PRODUCER_FENCED, INVALID_PRODUCER_ID_MAPPING, CONCURRENT_TRANSACTIONS,
        COORDINATOR_NOT_AVAILABLE.
        """
        event = End(producer, commit, bumps, self._new_producer_id() if bumps else -1, number)
        changed: ProducerEpoch = await self._apply(name, event, awaited_max=awaited_max)
        return changed

    async def abort(self, name: str, number: int) -> bool:
        """Abort the transaction with this number, and fence its producer. False if it is no longer open."""
        return bool(await self._apply(name, Abort(number, self._new_producer_id())))

    async def get(self, name: str, *, certain: bool = False) -> Transaction | None:
        """The last transaction of a transactional id, as it is in Redis; None if the id is unknown.

        It may be lost again in a failover, or older than the one in Redis, if this master was replaced. With `certain`,
        all copies have it.
        """
        before = self._by_version(name)  # `Complete` may be stored meanwhile
        version, value = await self._read(self._key(name), b"", certain=certain)
        known = before | self._by_version(name)
        return known[version] if version in known else unpack(value)

    def _by_version(self, name: str) -> dict[bytes | None, Transaction | None]:
        cached = self._cache.get(name)
        return {} if cached is None else {cached.version: cached.transaction}

    async def is_committed(self, name: str, number: int) -> bool:
        """Whether one of the last transactions is committed, on all copies."""
        known = await self.get(name, certain=True)
        return known is not None and number in known.committed

    async def get_all(self, names: Sequence[str]) -> dict[str, Transaction]:
        """The last transactions of those transactional ids that are known."""
        found: dict[str, Transaction | None] = {}
        for some in split_into_chunks(names, READ_AT_ONCE):
            found.update(zip(some, await asyncio.gather(*map(self.get, some)), strict=True))
        return {name: known for name, known in found.items() if known is not None}

    async def finish(self, name: str) -> None:
        """Write the missing markers of a transaction whose outcome is decided, if there is one.

        Raises CONCURRENT_TRANSACTIONS if some are still missing after a moment. This process goes on writing them.
        """
        await self._apply(name, Finish(), ANSWER_S)

    def server(self, name: str) -> str:
        """The address of the Redis master that stores a transactional id now."""
        return str(self._storage.master_of(self._key(name)))

    def now_ms(self, name: str) -> int:
        """The time of the Redis master that stores a transactional id. All times in a transaction are its times."""
        clock_ms = self._clocks_ms.get(self.server(name))
        return int(time.time() * 1000 if clock_ms is None else clock_ms + self._loop.time() * 1000)

    def _set_clock(self, key: bytes, server_ms: int) -> None:
        self._clocks_ms[str(self._storage.master_of(key))] = server_ms - self._loop.time() * 1000

    async def names(self) -> list[str]:
        """All transactional ids."""
        return [name.decode() for name in await self._storage.call(self._ids_key, "HKEYS", self._ids_key)]

    # --- apply, compare and set ------------------------------------------------------------------------------------

    def _cached(self, name: str) -> CachedTransaction:
        cached = self._cache.get(name)
        if cached is None:
            key = self._key(name)
            if len(self._cache) >= CACHED_MAX:
                idle = [old for old, each in self._cache.items() if not each.lock.locked() and each.finishing is None]
                for old in idle[: CACHED_MAX // 4]:
                    self._completed.discard(self._cache.pop(old))
            cached = self._cache[name] = CachedTransaction(name, key)
        return cached

    def _key(self, name: str) -> bytes:
        check_transactional_id(name)
        return TransactionKeys(self._settings.key_prefix, name).transaction

    async def _apply(
        self, name: str, event: Event, finish_s: float = FINISH_S, *, awaited_max: int | None = None
    ) -> Any:
        """Apply an event, and return its response or raise its error. All copies have the change then.

        `finish_s`: how long to wait for missing markers. `awaited_max`: see `end`.
        """
        for attempt in range(ATTEMPTS):
            cached = self._cached(name)
            async with cached.lock:
                response = await self._try(cached, event, awaited_max)
                markers = self._finish(cached)
            if response is LOST_RACE:
                await asyncio.sleep(random.uniform(0, BACKOFF_S * min(attempt, 10)))
            elif response is not UNFINISHED:
                ending = cached.transaction
                if markers is not None and (
                    awaited_max is None or ending is None or len(ending.partitions) <= awaited_max
                ):
                    await asyncio.wait([markers], timeout=ANSWER_S)
                return response
            elif markers is not None and not (await asyncio.wait([markers], timeout=finish_s))[0]:
                raise KafkaError(
                    ErrorCode.CONCURRENT_TRANSACTIONS,
                    "The last transaction is still being ended. Send the request again.",
                )
        raise KafkaError(
            ErrorCode.CONCURRENT_TRANSACTIONS, f"Too many processes change transaction {name!r} at the same time."
        )

    async def _try(self, cached: CachedTransaction, event: Event, awaited_max: int | None) -> Any:
        """Apply an event once. Returns `LOST_RACE` if another process has changed the transaction."""
        try:
            fresh = cached.version is None and await self._load(cached)
            now_ms = self.now_ms(cached.name)
            before, (after, response) = cached.transaction, step(cached.transaction, event, now_ms)
            if after is before and not fresh and await self._load(cached):  # another process has changed it
                before, (after, response) = cached.transaction, step(cached.transaction, event, now_ms)
            if after is not before:
                marks = isinstance(event, End) and self._marks_at_once(after, awaited_max)
                if not await self._store(cached, after, marks=marks):
                    return LOST_RACE
                if before is not None and before.state == ONGOING and after is not None and after.ending:
                    self.ended[result_of(after, event)] += 1
        except KafkaError as error:
            if error.code not in STORAGE_ERRORS:
                raise
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, error.message) from error
        if isinstance(response, KafkaError):
            raise KafkaError(response.code, response.message)
        return response

    async def _read(self, key: bytes, known: bytes, *, certain: bool) -> tuple[bytes, bytes]:
        """The version and the value in Redis. The value is empty if the version is `known`."""
        if certain:
            reply = await self._durability.write(self._storage, "load_transaction", (key,), (known, 1), required=True)
        else:
            reply = await self._storage.run(script("load_transaction"), (key,), (known, 0))
        version, now_ms, value = reply
        self._set_clock(key, now_ms)
        return bytes(version), value

    async def _load(self, cached: CachedTransaction) -> bool:
        """Read a transaction unless the cached one is up to date. Returns whether it has changed."""
        version, value = await self._read(cached.key, cached.version or b"", certain=True)
        if version == cached.version:
            return False
        cached.version, cached.transaction, cached.shared = version, unpack(value), True
        self._completed.discard(cached)
        return True

    async def _store(
        self,
        cached: CachedTransaction,
        transaction: Transaction | None,
        expiration_ms: int | None = None,
        *,
        marks: bool = False,
    ) -> bool:
        """Store a transaction on all copies. False if another process has changed it.

        With `marks`, it has an outcome, and its markers are sent in the same round trip.
        """
        assert cached.version is not None and transaction is not None
        if expiration_ms is None:
            expiration_ms = 0 if transaction.is_open else self._settings.transactional_id_expiration_ms
        keys = (cached.key,)
        token = secrets.token_hex(6)
        marked = False
        held = expiration_ms and self._expiry.holds(cached.key, expiration_ms)
        words = (cached.version, token, orjson.dumps(transaction.to_json()), expiration_ms, held)
        cached.version = None  # unknown if this fails or is cancelled
        began_s = self._loop.time()
        self._completed.discard(cached)
        if marks:
            swap = self._storage.run(script("swap_transaction"), keys, words)
            self._storage.flush(0)  # Redis stores the outcome while this process prepares the markers
            try:
                marked = await self._mark(cached, transaction, token)
                reply = await swap
            finally:
                swap.cancel()  # if the request is cancelled
        else:
            reply = await self._durability.write(self._storage, "swap_transaction", keys, words, required=True)
        swapped, version, now_ms = reply
        self._set_clock(cached.key, now_ms)
        if swapped:
            cached.version = bytes(version)
            cached.transaction = transaction
            cached.stored_s = began_s
            if marked:
                self._complete(cached, transaction)
        return bool(swapped)

    # --- markers -------------------------------------------------------------------------------------------------

    def _marks_at_once(self, ending: Transaction | None, awaited_max: int | None) -> bool:
        """Whether markers are sent together with the outcome: the client waits for them, and there is only one copy."""
        return (
            self._one_server
            and ending is not None
            and ending.ending
            and len(ending.partitions) <= (AT_ONCE_MAX if awaited_max is None else awaited_max)
            and len(ending.groups) <= AT_ONCE_MAX
            and not self._durability.replicas_max
            and self._durability.copies(None, 0) == 1
        )

    async def _mark(self, cached: CachedTransaction, ending: Transaction, token: str) -> bool:
        """Send the markers behind their outcome. False if some are missing: then `_finish` writes them."""
        try:
            await self._markers.write(cached.name, ending, self.now_ms(cached.name), token)
        except KafkaError as error:
            log.debug("Markers of transaction %r were not stored with its outcome: %s", cached.name, error)
            if error.code is ErrorCode.UNKNOWN_SERVER_ERROR:  # CROSSSLOT: the address is a proxy for several servers
                self._one_server = False
            return False
        return True

    def _finish(self, cached: CachedTransaction) -> asyncio.Task[None] | None:
        """If the transaction is being ended, return the task that writes its markers."""
        ending = cached.transaction
        if cached.version is None or ending is None or not ending.ending:
            return None
        if cached.finishing is None:
            cached.finishing = self._finishing.start(self._write_markers(cached, ending))
        return cached.finishing

    async def _write_markers(self, cached: CachedTransaction, ending: Transaction) -> None:
        """Write markers until all are stored. Then the transaction is complete, unless another process has changed it.

        The task runs on after the request that began it. If it gives up, a later request begins another one.
        """
        backoff = Backoff(RETRY_S, RETRY_MAX_S)
        try:
            for _ in range(MARKER_ATTEMPTS):
                try:
                    await self._markers.write(cached.name, ending, self.now_ms(cached.name))
                    break
                except KafkaError as error:
                    log.info("Markers of transaction %r are missing, and are written again: %s", cached.name, error)
                    await backoff.pause()
            else:
                return
            if cached.transaction is ending:
                self._complete(cached, ending)
        except Exception:
            log.exception("The markers of transaction %r could not be written", cached.name)
        finally:
            cached.finishing = None

    def _complete(self, cached: CachedTransaction, ending: Transaction) -> None:
        """All markers are stored. Redis learns this later."""
        cached.transaction = step(ending, Complete(ending.number), 0).transaction
        self._completed.add(cached)
        if cached.shared:  # the worker with the next request must not write the markers again
            cached.shared = False
            self._finishing.start(self._store_complete(cached))
        elif self._storing is None:
            self._storing = self._loop.create_task(self._store_completed())

    async def _store_completed(self) -> None:
        """Store that transactions are complete, unless their next change has stored it meanwhile."""
        try:
            while self._completed:
                due = list(self._completed)
                await asyncio.sleep(STORE_S)
                await asyncio.gather(*map(self._store_complete, due))
        finally:
            self._storing = None

    async def _store_complete(self, cached: CachedTransaction) -> None:
        if cached.lock.locked():
            return
        async with cached.lock:
            if cached in self._completed:
                try:
                    await self._store(cached, cached.transaction)
                except KafkaError as error:
                    log.debug("Transaction %r is complete, but this could not be stored: %s", cached.name, error)

    # --- the list of ids -------------------------------------------------------------------------------------------

    async def _list(self, name: str, timeout_ms: int) -> None:
        """Add a transactional id to the list, so that workers look after its transactions."""
        key = self._ids_key
        count, listed = await asyncio.gather(
            self._storage.call(key, "HLEN", key), self._storage.call(key, "HGET", key, name)
        )
        known_ms, *later = (listed or b"").split(b" ", 1)  # a later version may append something
        if known_ms == b"%d" % timeout_ms:
            return  # if Redis is full, a new producer must still be able to abort the transaction of the old one

        async def store(most: int) -> bool:
            if count >= most and listed is None:
                raise KafkaError(
                    ErrorCode.POLICY_VIOLATION, f"transactional_ids_max ({most}) transactional ids exist already."
                )
            await self._ids.store(name, b" ".join([b"%d" % timeout_ms, *later]))
            return listed is None

        await self._creators.create(name, store)

    async def refresh_list(self) -> dict[str, int]:
        """Read the list: all transactional ids, and the transaction.timeout.ms of each.

        If it has not changed, this returns the same object. The ids that this process knows are added if they are
        missing but still exist: Redis may have lost the list.
        """
        if (entries := await self._ids.read()) is not self._listed_from:
            listed: dict[str, int] = {}
            for some in split_into_chunks([*entries], LISTED_AT_ONCE):
                listed.update((name, int(entries[name].partition(b" ")[0])) for name in some)
                await asyncio.sleep(0)
            self._listed = listed
            self._listed_from = entries
        for name in self.cached().keys() - self._listed.keys():
            known = await self.get(name)
            if known is not None:
                await self._list(name, known.timeout_ms)
        return self._listed

    async def forget(self, name: str) -> None:
        """Delete a transactional id that its client will not use again, unless its transaction is open."""
        cached = self._cached(name)
        async with cached.lock:
            await self._load(cached)
            known = cached.transaction
            if known is not None and not known.is_open and await self._store(cached, known, FORGOTTEN_MS):
                await self.remove_from_list(name)

    async def remove_from_list(self, name: str) -> None:
        """Remove a transactional id that has expired."""
        self._creators.forget(name)
        await self._ids.remove(name)

    def cached(self) -> dict[str, int]:
        """The transactional ids that this process has used, with the time-out of each."""
        known = ((name, each.transaction) for name, each in self._cache.items())
        return {name: transaction.timeout_ms for name, transaction in known if transaction is not None}

    async def close(self) -> None:
        """Stop writing markers. Another process writes the missing ones."""
        await stop(*self._finishing, self._storing)
        with contextlib.suppress(TimeoutError):
            async with timeout(CLOSE_S):  # if this is not stored, another process ends them again
                await asyncio.gather(*map(self._store_complete, self._completed))


def result_of(ending: Transaction, event: Event) -> str:
    """How a transaction ends, as metrics name it. Workers only use `Abort` for those that are open too long."""
    if ending.commits:
        return "committed"
    return "timed out" if isinstance(event, Abort) else "aborted"


def check_transactional_id(name: str) -> None:
    """Raise INVALID_REQUEST if this cannot be a transactional id."""
    if not name or len(name.encode()) > ID_BYTES_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "A transactional id has 1 to 1,000 bytes of UTF-8.")

"""The transaction coordinator. Transactions live in Redis, so any process can serve any transactional id.

    AddPartitionsToTxn, …   Transactions.add ─► state machine ─► swap_transaction.lua, on all copies
    EndTxn                  Transactions.end ─► the same ─► markers (markers.py) ─► response

The state machine in `redbroker/engine/rules/transaction.py` has the rules. This module loads a transaction, applies an
event, and stores the result by compare and set.

The outcome of a transaction is on all copies before its first marker is written. So a failover cannot change it after a
consumer has seen it. Having read an outcome proves nothing: the copies may not have it yet, or Redis may have replaced
this master. Therefore each read for an event also writes, and waits for all copies. The cache only has what they had.

If one server is the only copy, the outcome and the markers of a small transaction share one round trip. Redis then
writes a marker only if the call before it has stored the outcome.

A transaction begins only after all markers of the one before are stored. `Complete` needs no request of its own: the
next event of the transactional id stores it, or `_flush_completed` after a moment.
"""

import asyncio
import contextlib
import logging
import random
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.background import TaskSet, cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.errors import STORAGE_ERRORS
from redbroker.engine.keys import MetaKeys, TransactionKeys
from redbroker.engine.metadata.creators import Creators
from redbroker.engine.metadata.list_copy import ListCopy
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.engine.rules.transaction import (
    ONGOING,
    UNFINISHED,
    Abort,
    Add,
    Complete,
    End,
    Event,
    Finish,
    InitProducer,
    Transaction,
    abort_lost,
    is_lost,
    step,
)
from redbroker.engine.scripts import script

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
"""How often an event is applied again because another process has changed the transaction."""
BACKOFF_S = 0.002
RETRY_S = 0.1
"""The first delay before missing markers are written again. It doubles up to `RETRY_MAX_S`."""
RETRY_MAX_S = 2.0
MARKER_ATTEMPTS = 30
MARKERS_WAIT_S = 0.05
"""EndTxn waits this long for the markers. The outcome is certain before, but the next transaction needs them."""
AT_ONCE_MAX = 10
"""Most partitions, and most groups, whose markers are sent together with the outcome."""
FINISH_S = 2.0
"""How long other requests wait for missing markers."""
STORE_S = 0.1
"""How long a complete transaction waits for its next change, before its state is stored by itself."""
ADDED_S = 1.0
"""For how long the cache shows that a transaction has a group. After a restore, a group can lack its marker."""
FORGOTTEN_MS = 3_600_000
"""How long Redis keeps a transactional id that is not used again. Only it knows the outcome if a marker is lost."""
CLOSE_S = 1.0
READ_AT_ONCE = 100
LISTED_AT_ONCE = 2_000
"""How many entries of the list are decoded before other tasks may run."""
ID_BYTES_MAX = 1_000
"""Kafka allows 32,767. But workers read the list of all ids, and partitions store those of their producers."""


LOST_RACE = object()
"""Instead of a response: another process has changed the transaction, so the event must be applied again."""


def unpack(value: bytes) -> Transaction | None:
    """Decode a stored transaction. Return None for an empty value, which means that the transactional id is unknown.

    If only a later version of RedBroker can read the value, return a placeholder with the state "Unknown".
    """
    try:
        return Transaction.from_json(orjson.loads(value)) if value else None
    except AttributeError, KeyError, TypeError, ValueError:
        return Transaction(ProducerEpoch(-1, -1), timeout_ms=60_000, state="Unknown")


class CachedTransaction:
    """The state of a transactional id, as all Redis copies had it when this process last used it.

    `version` is None if it is unknown what Redis has, and b"0" if Redis has nothing. Calls that change `version` or
    `transaction` hold `lock`. `transaction` can be newer than that in Redis: it is marked as complete here first, and
    stored so a moment later. The same goes for the abort of a transaction that Redis has lost.

    `marker_task` is the task that writes the markers. `changed_by_others` says that another process has changed the
    transaction since it was last complete.
    """

    __slots__ = ("changed_by_others", "key", "lock", "marker_task", "name", "stored_s", "transaction", "version")

    def __init__(self, name: str, key: bytes) -> None:
        self.name = name
        self.key = key
        self.version: bytes | None = None
        self.transaction: Transaction | None = None
        self.marker_task: asyncio.Task[None] | None = None
        self.changed_by_others = False
        self.stored_s = float("-inf")  # when this process began the last change that it has stored
        self.lock = asyncio.Lock()

    @property
    def is_idle(self) -> bool:
        """Whether no request and no task uses this entry."""
        return not self.lock.locked() and self.marker_task is None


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
        self._clock_offsets_ms: dict[str, float] = {}  # by master: its time minus that of the event loop
        self._completed: set[CachedTransaction] = set()  # ahead of Redis
        self._flush_task: asyncio.Task[None] | None = None
        self._background_tasks = TaskSet()
        self._one_server = not (storage.cluster or storage.keeps_in_sync)
        self._timeouts_ms: dict[str, int] = {}
        self._id_list = ListCopy(storage, keys.transactional_ids, keys.changed_ids, keys.workers)
        self._decoded_entries: dict[str, bytes] | None = None
        self.ended = {"committed": 0, "aborted": 0, "timed out": 0}
        """For metrics: the transactions that this process has ended."""
        self.maintained: Collection[str] = ()
        """The transactional ids that this process looks after. `Maintenance` sets them."""

    # --- requests ------------------------------------------------------------------------------------------------

    async def init_producer(
        self,
        name: str,
        timeout_ms: int,
        previous: ProducerEpoch | None = None,
        *,
        outlives_restore: bool = False,
        is_private: bool = False,
    ) -> ProducerEpoch:
        """Begin a session of a transactional id: fence its earlier producers, and abort their open transaction.

        `previous` is the producer that the client had before an error (KIP-360). Raises PRODUCER_FENCED if another
        client has initialized the id since, INVALID_TRANSACTION_TIMEOUT, INVALID_REQUEST, COORDINATOR_NOT_AVAILABLE.
        With `outlives_restore`, a `previous` producer that is newer than the stored one gets a new id and is not
        fenced. That happens after Redis was restored from a backup. `is_private` says that no other client can have
        this id, and has the same effect.
        """
        check_transactional_id(name)
        longest_ms = self._settings.transaction_timeout_ms_max
        if not 0 < timeout_ms <= longest_ms:
            raise KafkaError(
                ErrorCode.INVALID_TRANSACTION_TIMEOUT,
                f"transaction.timeout.ms must be 1 to {longest_ms} (transaction.max.timeout.ms), not {timeout_ms}.",
            )
        await self._add_to_list(name, timeout_ms)
        event = InitProducer(timeout_ms, self._new_producer_id(), previous, outlives_restore or is_private)
        producer: ProducerEpoch = await self._apply(name, event)
        return producer

    def find_open_number(
        self, name: str, producer: ProducerEpoch, partitions: Iterable[tuple[Topic, int]]
    ) -> int | None:
        """Return the number of the open transaction if the cache shows that it has all these partitions, else None.

        The cache can be outdated, and the transaction may have ended. That is safe, because the partitions then reject
        batches with this number.
        """
        cached = self._cache.get(name)
        transaction = None if cached is None else cached.transaction
        if transaction is None or transaction.state != ONGOING or transaction.producer != producer:
            return None
        if all((topic.hex.decode(), partition) in transaction.partitions for topic, partition in partitions):
            return transaction.number
        return None

    def find_open_number_with_group(self, name: str, producer: ProducerEpoch, group: str) -> int | None:
        """Return the number of the open transaction if the cache shows that it has this group, else None.

        The cache counts only if this process has stored the transaction within the last `ADDED_S`.
        """
        cached = self._cache.get(name)
        if cached is None or cached.transaction is None or self._loop.time() - cached.stored_s > ADDED_S:
            return None
        return self.find_open_number(name, producer, ()) if group in cached.transaction.groups else None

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

        With `new=False`, this only verifies that the transaction has them all, and raises INVALID_TXN_STATE if not.
        Also raises INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED, CONCURRENT_TRANSACTIONS (markers of the previous
        transaction are still missing), COORDINATOR_NOT_AVAILABLE.
        """
        added = frozenset((topic.hex.decode(), partition) for topic, partition in partitions)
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

        When this returns, a failover can no longer change the outcome. Normally the markers are written, too, so that
        consumers see the records. They follow a moment later if they take longer than `MARKERS_WAIT_S`, or if the
        transaction has more than `awaited_max` partitions.

        With `bumps`, the next transaction gets a new producer epoch (KIP-890). Without it, the epoch does not identify
        the transaction, so `number` says which one the client means. Raises INVALID_TXN_STATE, PRODUCER_FENCED,
        INVALID_PRODUCER_ID_MAPPING, CONCURRENT_TRANSACTIONS, COORDINATOR_NOT_AVAILABLE.
        """
        spare_producer_id = self._new_producer_id() if bumps else -1  # for when the epochs are used up
        event = End(producer, commit, bumps, spare_producer_id, number)
        next_producer: ProducerEpoch = await self._apply(name, event, awaited_max=awaited_max)
        return next_producer

    async def abort(self, name: str, number: int) -> bool:
        """Abort the transaction with this number, and fence its producer. False if it is no longer open."""
        return bool(await self._apply(name, Abort(number, self._new_producer_id())))

    async def get(self, name: str, *, certain: bool = False) -> Transaction | None:
        """Load the last transaction of a transactional id from Redis. Return None if the id is unknown.

        By default, the result is only what one master has: a failover may undo it, and it is outdated if that master
        was just replaced. With `certain`, this waits until all copies have confirmed it.
        """
        # The cache knows that a transaction is complete before that is stored in Redis. So prefer the cached one if it
        # has the version that was read. Look before and after the read, because the cache can change meanwhile.
        cached_before = self._cached_by_version(name)
        version, value = await self._read(self._key(name), known_version=b"", certain=certain)
        cached_by_version = cached_before | self._cached_by_version(name)
        if version in cached_by_version:
            return cached_by_version[version]
        return unpack(value)

    def _cached_by_version(self, name: str) -> dict[bytes | None, Transaction | None]:
        """Return `{version: transaction}` as it is cached now, or an empty dict if the id is not cached."""
        cached = self._cache.get(name)
        return {} if cached is None else {cached.version: cached.transaction}

    async def is_committed(self, name: str, number: int) -> bool:
        """Return whether transaction `number` is committed, as confirmed by all copies.

        Only the last transactions of an id are remembered. For an older one, the result is False.
        """
        latest = await self.get(name, certain=True)
        return latest is not None and number in latest.committed

    async def find_outcome(self, name: str, number: int) -> bool | None:
        """Return whether a transaction that has ended was committed, or None if that is not remembered any more."""
        latest = await self.get(name, certain=True)
        if latest is None or not latest.is_known:
            return None
        remembered_from = min((latest.number, *latest.committed))
        if not remembered_from <= number <= latest.number:
            return None
        return number in latest.committed

    async def get_all(self, names: Sequence[str]) -> dict[str, Transaction]:
        """Load the last transaction of each transactional id. Unknown ids are left out."""
        by_name: dict[str, Transaction | None] = {}
        for chunk in split_into_chunks(names, READ_AT_ONCE):
            transactions = await asyncio.gather(*map(self.get, chunk))
            by_name.update(zip(chunk, transactions, strict=True))
        return {name: transaction for name, transaction in by_name.items() if transaction is not None}

    async def finish(self, name: str) -> None:
        """Write the missing markers of a transaction whose outcome is decided, if there is one.

        Raises CONCURRENT_TRANSACTIONS if some are still missing after a moment. This process goes on writing them.
        """
        await self._apply(name, Finish(), finish_s=MARKERS_WAIT_S)

    def server(self, name: str) -> str:
        """Return the address of the Redis master that stores a transactional id now."""
        return str(self._storage.master_of(self._key(name)))

    def now_ms(self, name: str) -> int:
        """Return the time of the Redis master that stores a transactional id. Transactions use its clock."""
        clock_offset_ms = self._clock_offsets_ms.get(self.server(name))
        if clock_offset_ms is None:  # it has not replied yet
            return int(time.time() * 1000)
        return int(clock_offset_ms + self._loop.time() * 1000)

    def _set_clock(self, key: bytes, server_ms: int) -> None:
        """Remember how far the clock of the master that has `key` is from that of the event loop."""
        self._clock_offsets_ms[str(self._storage.master_of(key))] = server_ms - self._loop.time() * 1000

    async def list_ids(self) -> list[str]:
        """Return all transactional ids."""
        names = await self._storage.call(self._ids_key, "HKEYS", self._ids_key)
        return [name.decode() for name in names]

    # --- apply, compare and set ------------------------------------------------------------------------------------

    def _get_cached(self, name: str) -> CachedTransaction:
        """Return the cache entry of a transactional id, and create it if necessary."""
        cached = self._cache.get(name)
        if cached is None:
            key = self._key(name)
            if len(self._cache) >= CACHED_MAX:
                self._evict_idle_ids()
            cached = CachedTransaction(name, key)
            self._cache[name] = cached
        return cached

    def _evict_idle_ids(self) -> None:
        """Drop up to a quarter of the cache: the oldest entries that no request and no task uses."""
        idle_names = [name for name, cached in self._cache.items() if cached.is_idle]
        for name in idle_names[: CACHED_MAX // 4]:
            evicted = self._cache.pop(name)
            self._completed.discard(evicted)

    def _key(self, name: str) -> bytes:
        """Return the Redis key of a transactional id. Raise INVALID_REQUEST if it cannot be one."""
        check_transactional_id(name)
        return TransactionKeys(self._settings.key_prefix, name).transaction

    async def _apply(
        self, name: str, event: Event, finish_s: float = FINISH_S, *, awaited_max: int | None = None
    ) -> Any:
        """Apply an event, and return its response or raise its error. Return only when all copies have the change.

        If the event needs markers that are still missing, wait up to `finish_s` for them. If it ends the transaction,
        wait up to `MARKERS_WAIT_S` for its markers, unless it has more than `awaited_max` partitions.
        """
        for attempt in range(ATTEMPTS):
            cached = self._get_cached(name)
            async with cached.lock:
                response = await self._apply_once(cached, event, awaited_max)
                marker_task = self._ensure_marker_task(cached)
            if response is LOST_RACE:
                await asyncio.sleep(random.uniform(0, BACKOFF_S * min(attempt, 10)))
            elif response is UNFINISHED:  # the event must wait for the markers of the last transaction
                if marker_task is not None:
                    finished_tasks, _ = await asyncio.wait([marker_task], timeout=finish_s)
                    if not finished_tasks:
                        raise KafkaError(
                            ErrorCode.CONCURRENT_TRANSACTIONS,
                            "The last transaction is still being ended. Send the request again.",
                        )
            else:
                ending = cached.transaction
                is_too_large = awaited_max is not None and ending is not None and len(ending.partitions) > awaited_max
                if marker_task is not None and not is_too_large:
                    await asyncio.wait([marker_task], timeout=MARKERS_WAIT_S)
                return response
        raise KafkaError(
            ErrorCode.CONCURRENT_TRANSACTIONS, f"Too many processes change transaction {name!r} at the same time."
        )

    async def _apply_once(self, cached: CachedTransaction, event: Event, awaited_max: int | None) -> Any:
        """Apply an event once, store the result, and return the response or raise its error.

        Returns `LOST_RACE` if another process has changed the transaction meanwhile.
        """
        try:
            just_loaded = cached.version is None and await self._load(cached)
            now_ms = self.now_ms(cached.name)
            before = cached.transaction
            after, response = step(before, event, now_ms)
            # Without a change, no compare and set shows whether the cache was up to date. So ask Redis.
            if after is before and not just_loaded and await self._load(cached):
                before = cached.transaction  # another process has changed it
                after, response = step(before, event, now_ms)
            if after is not before:
                with_markers = isinstance(event, End) and self._can_send_markers_with_outcome(after, awaited_max)
                if not await self._store(cached, after, with_markers=with_markers):
                    return LOST_RACE
                if before is not None and before.state == ONGOING and after is not None and after.is_ending:
                    self.ended[describe_outcome(after, event)] += 1
        except KafkaError as error:
            if error.code not in STORAGE_ERRORS:
                raise
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, error.message) from error
        if isinstance(response, KafkaError):
            raise KafkaError(response.code, response.message)
        return response

    async def _read(self, key: bytes, known_version: bytes, *, certain: bool) -> tuple[bytes, bytes]:
        """Return the version and the value in Redis. The value is empty if the version is `known_version`.

        With `certain`, this waits until all copies have that version, so that a failover cannot undo it. For that the
        script also writes, because WAIT of Redis only covers writes.
        """
        args = (known_version, int(certain))
        if certain:
            reply = await self._durability.write(self._storage, "load_transaction", (key,), args, required=True)
        else:
            reply = await self._storage.run(script("load_transaction"), (key,), args)
        version, now_ms, value = reply
        self._set_clock(key, now_ms)
        return bytes(version), value

    async def _load(self, cached: CachedTransaction) -> bool:
        """Read a transaction unless the cached one is up to date. Returns whether it has changed.

        `changed_by_others` lets `_mark_complete` store its state at once. If Redis has gone back to before the cached
        transaction, this begins to abort that one.
        """
        version, value = await self._read(cached.key, cached.version or b"", certain=True)
        if version == cached.version:
            return False
        known = cached.transaction
        cached.version = version
        cached.transaction = unpack(value)
        cached.changed_by_others = True
        self._completed.discard(cached)
        if known is not None and is_lost(known, cached.transaction):
            self._abort_lost(cached, known)
        return True

    def _abort_lost(self, cached: CachedTransaction, lost: Transaction) -> None:
        """Begin to abort a transaction that this process knows, but Redis has lost.

        Its writes can still reach their partitions, and no stored state would ever end it there. Its markers need no
        stored outcome, because no process can commit it any more.

        If the stored state still accepts its producer, an abort replaces that state in the cache and fences the
        producer. Otherwise only the abort markers are written.
        """
        aborted = abort_lost(lost, cached.transaction, self._new_producer_id())
        if aborted is None:
            self._background_tasks.start(self._markers.abort_lost(cached.name, lost, self.now_ms(cached.name)))
        else:
            cached.transaction = aborted  # it is stored when its markers are
            self._ensure_marker_task(cached)

    async def _store(
        self,
        cached: CachedTransaction,
        transaction: Transaction | None,
        expiration_ms: int | None = None,
        *,
        with_markers: bool = False,
    ) -> bool:
        """Store a transaction on all copies, and update the cache. Return False if another process has changed it.

        `expiration_ms` is how long Redis keeps the id; 0 is for ever. By default, an open transaction does not expire,
        and an ended one does after `transactional_id_expiration_ms`.

        Pass `with_markers` for a transaction that was just committed or aborted, to send its markers in the same round
        trip.
        """
        assert cached.version is not None and transaction is not None
        if expiration_ms is None:
            expiration_ms = 0 if transaction.is_open else self._settings.transactional_id_expiration_ms
        keys = (cached.key,)
        token = secrets.token_hex(6)  # identifies this call, if it is sent twice and for the markers that depend on it
        markers_stored = False
        # `held` is 1 if Redis could evict keys that have an expiry. Then `Expiry` deletes the key instead of Redis.
        held = self._expiry.track_expiry(cached.key, expiration_ms) if expiration_ms else 0
        args = (cached.version, token, orjson.dumps(transaction.to_json()), expiration_ms, held)
        cached.version = None  # unknown if this fails or is cancelled
        began_s = self._loop.time()
        self._completed.discard(cached)
        if with_markers:
            swap = self._storage.run(script("swap_transaction"), keys, args)
            # Send it now, so that Redis stores the outcome while this process prepares the markers. There is only one
            # server, so any slot will do.
            self._storage.flush(slot=0)
            try:
                markers_stored = await self._send_markers_with_outcome(cached, transaction, token)
                reply = await swap
            finally:
                swap.cancel()  # if the request is cancelled
        else:
            reply = await self._durability.write(self._storage, "swap_transaction", keys, args, required=True)
        swapped, version, now_ms = reply
        self._set_clock(cached.key, now_ms)
        if swapped:
            cached.version = bytes(version)
            cached.transaction = transaction
            cached.stored_s = began_s
            if markers_stored:
                self._mark_complete(cached, transaction)
        return bool(swapped)

    # --- markers -------------------------------------------------------------------------------------------------

    def _can_send_markers_with_outcome(self, ending: Transaction | None, awaited_max: int | None) -> bool:
        """Return whether the markers of a transaction can be sent in the same round trip as its outcome.

        All copies must have the outcome before any marker is written. So this needs a single Redis server without
        replicas. The transaction must also be small, because its client then waits for all markers.
        """
        return (
            self._one_server
            and ending is not None
            and ending.is_ending
            and len(ending.partitions) <= (AT_ONCE_MAX if awaited_max is None else awaited_max)
            and len(ending.groups) <= AT_ONCE_MAX
            and not self._durability.replicas_max
            and self._durability.required_copies(topic=None, slot=0) == 1
        )

    async def _send_markers_with_outcome(self, cached: CachedTransaction, ending: Transaction, token: str) -> bool:
        """Send the markers of a transaction without waiting for the reply to the call that stores its outcome.

        `token` is the random id of that call: Redis writes a marker only if the call has succeeded. Return False if
        some markers are missing; a background task then writes those.
        """
        try:
            await self._markers.write(cached.name, ending, self.now_ms(cached.name), token)
        except KafkaError as error:
            log.debug("Markers of transaction %r were not stored with its outcome: %s", cached.name, error)
            if error.code is ErrorCode.UNKNOWN_SERVER_ERROR:  # CROSSSLOT: the address is a proxy for several servers
                self._one_server = False
            return False
        return True

    def _ensure_marker_task(self, cached: CachedTransaction) -> asyncio.Task[None] | None:
        """Return the task that writes the markers, and start it if necessary. Return None if none are needed."""
        ending = cached.transaction
        if cached.version is None or ending is None or not ending.is_ending:
            return None
        if cached.marker_task is None:
            cached.marker_task = self._background_tasks.start(self._write_markers(cached, ending))
        return cached.marker_task

    async def _write_markers(self, cached: CachedTransaction, ending: Transaction) -> None:
        """Write the markers of a transaction, with retries, and then mark it as complete in the cache.

        This runs as a background task, and outlives the request that started it. It gives up after `MARKER_ATTEMPTS`; a
        later request then starts another task.
        """
        backoff = Backoff(RETRY_S, RETRY_MAX_S)
        try:
            for _ in range(MARKER_ATTEMPTS):
                try:
                    if not await self._try_markers(cached.name, ending):
                        return  # the next event loads what Redis has
                    break
                except KafkaError as error:
                    log.info("Markers of transaction %r are missing, and are written again: %s", cached.name, error)
                    await backoff.sleep()
            else:
                return  # all attempts have failed
            if cached.transaction is ending:  # otherwise another process has changed it meanwhile
                self._mark_complete(cached, ending)
        except Exception:
            log.exception("The markers of transaction %r could not be written", cached.name)
        finally:
            cached.marker_task = None

    async def _try_markers(self, name: str, ending: Transaction) -> bool:
        """Write the markers of a transaction once. Return False if Redis has gone back into an older transaction.

        Raises KafkaError if markers are missing. Older transactions that block them are ended for the next attempt.
        """
        try:
            await self._markers.write(name, ending, self.now_ms(name))
        except KafkaError as error:
            if error.code is not ErrorCode.CONCURRENT_TRANSACTIONS:
                raise
            stored = await self.get(name, certain=True)
            if stored is not None and stored.is_open and stored.number < ending.number:
                # `ending` may remember it as committed, but it can now be aborted. It would be committed only in part.
                return False
            await self._markers.end_older(name, ending, self.now_ms(name))
            raise
        return True

    def _mark_complete(self, cached: CachedTransaction, ending: Transaction) -> None:
        """Mark a transaction as complete in the cache, now that its markers are stored. A task stores that in Redis."""
        cached.transaction = step(ending, Complete(ending.number), now_ms=0).transaction
        self._completed.add(cached)
        if cached.changed_by_others:
            # Another worker may get the next request, too. Store this at once, or it would write the markers again.
            cached.changed_by_others = False
            self._background_tasks.start(self._store_complete(cached))
        elif self._flush_task is None:
            self._flush_task = start_own_task(self._flush_completed())

    async def _flush_completed(self) -> None:
        """Store the state `Complete` of the transactions that have it only in the cache, until none is left.

        Each waits for `STORE_S` first, because the next change of its transactional id often makes this write needless.
        """
        try:
            while self._completed:
                completed = list(self._completed)
                await asyncio.sleep(STORE_S)
                await asyncio.gather(*map(self._store_complete, completed))
        finally:
            self._flush_task = None

    async def _store_complete(self, cached: CachedTransaction) -> None:
        """Store that one transaction is complete, unless that is done or a request is changing it. Only log errors."""
        if cached.lock.locked():
            return
        async with cached.lock:
            if cached in self._completed:
                try:
                    await self._store(cached, cached.transaction)
                except KafkaError as error:
                    log.debug("Transaction %r is complete, but this could not be stored: %s", cached.name, error)

    # --- the list of ids -------------------------------------------------------------------------------------------

    async def _add_to_list(self, name: str, timeout_ms: int) -> None:
        """Add a transactional id to the list, so that workers look after its transactions."""
        key = self._ids_key
        id_count, entry = await asyncio.gather(
            self._storage.call(key, "HLEN", key), self._storage.call(key, "HGET", key, name)
        )
        stored_timeout_ms, *later_fields = (entry or b"").split(b" ", 1)  # a later version may append something
        if stored_timeout_ms == b"%d" % timeout_ms:
            # Write nothing. A full Redis would reject it, and a new producer could not abort the old one's transaction.
            return

        async def store(limit: int) -> bool:
            """Store the entry, and return whether it is new."""
            if id_count >= limit and entry is None:
                raise KafkaError(
                    ErrorCode.POLICY_VIOLATION, f"transactional_ids_max ({limit}) transactional ids exist already."
                )
            await self._id_list.store(name, b" ".join([b"%d" % timeout_ms, *later_fields]))
            return entry is None

        await self._creators.create(name, store)

    async def refresh_list(self) -> dict[str, int]:
        """Read the list: all transactional ids, and the transaction.timeout.ms of each.

        If the list has not changed, this returns the same object as before. Redis may have lost the list, so ids that
        this process has cached are listed again if they are missing but still in use. The others leave the cache.
        """
        entries = await self._id_list.read()
        if entries is not self._decoded_entries:
            timeouts_ms: dict[str, int] = {}
            for chunk in split_into_chunks([*entries], LISTED_AT_ONCE):
                for name in chunk:
                    timeout_ms, _, _ = entries[name].partition(b" ")
                    timeouts_ms[name] = int(timeout_ms)
                await asyncio.sleep(0)
            self._timeouts_ms = timeouts_ms
            self._decoded_entries = entries
        for name in self._cache.keys() - self._timeouts_ms.keys():
            transaction = await self.get(name)
            if transaction is not None and not transaction.is_forgotten:
                await self._add_to_list(name, transaction.timeout_ms)
            else:
                self._evict_expired(name)
        return self._timeouts_ms

    def _evict_expired(self, name: str) -> None:
        """Drop a transactional id from the cache that is forgotten, or that Redis does not have.

        An open transaction stays if its id cannot have expired yet. Then Redis has lost it, and `_abort_lost` needs
        the entry. An older one is only outdated: a worker that has verified a write does not learn of the end.
        """
        cached = self._cache.get(name)
        if cached is None or not cached.is_idle:
            return
        transaction = cached.transaction
        if transaction is not None and transaction.is_open:
            age_ms = self.now_ms(name) - transaction.started_ms
            if age_ms < self._settings.transactional_id_expiration_ms:
                return
        del self._cache[name]
        self._completed.discard(cached)

    async def forget(self, name: str) -> None:
        """Delete a transactional id that its client will not use again, unless its transaction is open.

        The id leaves the list at once, and its key expires after `FORGOTTEN_MS`.
        """
        cached = self._get_cached(name)
        async with cached.lock:
            await self._load(cached)
            transaction = cached.transaction
            if transaction is None or transaction.is_open:
                return
            expiration_ms = min(FORGOTTEN_MS, self._settings.transactional_id_expiration_ms)
            if await self._store(cached, transaction._replace(is_forgotten=True), expiration_ms):
                await self.remove_from_list(name)

    async def remove_from_list(self, name: str) -> None:
        """Remove a transactional id that has expired from the list of ids, and forget who created it."""
        self._creators.forget(name)
        await self._id_list.remove(name)

    def cached(self) -> dict[str, int]:
        """Return the transactional ids that this process has used, with the transaction.timeout.ms of each."""
        return {
            name: cached.transaction.timeout_ms
            for name, cached in self._cache.items()
            if cached.transaction is not None
        }

    async def close(self) -> None:
        """Stop writing markers, and try to store which transactions are complete. Other processes finish the rest."""
        await cancel_and_wait(*self._background_tasks, self._flush_task)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):  # if this is not stored, another process ends them again
                await asyncio.gather(*map(self._store_complete, self._completed))


def describe_outcome(ending: Transaction, event: Event) -> str:
    """Return how a transaction ends, as metrics name it. Workers only use `Abort` for those that are open too long."""
    if ending.commits:
        return "committed"
    return "timed out" if isinstance(event, Abort) else "aborted"


def check_transactional_id(name: str) -> None:
    """Raise INVALID_REQUEST if this cannot be a transactional id."""
    if not name or len(name.encode()) > ID_BYTES_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "A transactional id has 1 to 1,000 bytes of UTF-8.")

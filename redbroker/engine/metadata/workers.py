"""The live workers, and which of them clients use for a partition or group.

Each worker has a node id that belongs to its advertised address, and sends a heartbeat every `worker_heartbeat_ms`. The
other workers remove it if none arrives for `worker_timeout_ms`. The scripts use the time of the Redis server.

While Redis is unreachable, the last known workers stay in use. There is one exception: if no master has replied to a
worker for `worker_timeout_ms`, the others consider it dead. So it sends its clients to them.

Any worker can serve any request. Outdated information costs a detour, but causes no error.

Functions with a `listener` return what its clients can use: only workers that have this listener, with its addresses.
Therefore a new listener can be added to one worker after the other. In Kafka, partitions of the others would be
unavailable (LISTENER_NOT_FOUND).
"""

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.background import wait_for_event
from redbroker.base.errors import ErrorCode, KafkaError, make_later_version_error
from redbroker.base.periodic import repeat_after
from redbroker.engine.metadata.features import (
    CERTIFICATE,
    LOSSES,
    PUBLISHED_LEVELS,
    RANK,
    TIER,
    Levels,
    common_levels,
)
from redbroker.engine.metadata.level import FEATURE, LEVEL, VERSIONS
from redbroker.engine.metadata.rendezvous import Rendezvous, Worker
from redbroker.engine.poll_interval import compute_interval_multiplier
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

CLUSTER_ID = "cluster id"
"""Workers register it like a setting that must be the same in all of them."""
NODES_MAX = 1_000
"""Addresses with a node id. If there are more, those without a live worker lose theirs."""
HEARTBEAT_GAP_MS = 6
"""Between the heartbeats of all workers, because one master handles them. A short timeout makes it shorter."""
KEYS_AT_ONCE = 1_000
"""For so many partitions or groups the owner is checked before other tasks may run."""
LED_TOPICS_MAX = 100_000
GONE_S = 5.0
"""How long clients still see a worker that has left. When a broker disappears from the metadata, librdkafka ends its
thread, and for a second also stops the partitions that have moved to another broker."""


class Workers:
    """The live workers. If this process is a worker, also its registration and heartbeats."""

    def __init__(
        self,
        storage: Storage,
        keys: MetaKeys,
        settings: Settings,
        on_gone: Callable[[], None] = lambda: None,
        *,
        on_removed: Callable[[], None] = lambda: None,
        losses: Callable[[], int] = lambda: 0,
    ) -> None:
        """`on_gone` is called in a worker when another one has left, or may have left just before this one joined.

        It is never called in apps, because their producers send nothing through workers.
        """
        self._storage = storage
        self._keys = keys
        self._settings = settings
        self._on_gone = on_gone
        self._instance_id = secrets.token_hex(8)
        self.tiered = 0
        """A checksum of the URL of the bucket for tiered topics, which this worker registers; 0 without a bucket."""
        self.certificate_ends_s: Callable[[], float] = lambda: 0
        """When the TLS certificate of this worker ends, in Unix time; 0 without TLS. The others read it."""
        self.losses = losses
        """How often this process has seen Redis lose all topics. The others read it."""
        self.on_removed = on_removed
        """Called when Redis does not have this worker any more."""
        self._own_worker: Worker | None = None  # this process, while it is registered
        self._replaced = False  # another worker has registered with the same address
        self._rank = 0  # above those of all workers that were live when this one joined
        self._heartbeat_s = 0.0  # when Redis last replied to a heartbeat
        self._hindered_until_s = 0.0
        self._live = Rendezvous(())
        self._live_by_listener: dict[str, tuple[Sequence[Worker], Rendezvous]] = {}  # with all live workers then
        self._led_cache: dict[tuple[int, str, int], list[int]] = {}  # by node id, topic and its number of partitions
        self._levels_cache: tuple[Sequence[Worker] | None, Levels] = (None, ())  # with the live workers then
        self._listed: dict[int, Worker] = {}  # what Redis has at `_version`
        self._gone_since_s: dict[Worker, float] = {}  # when each worker has left
        self._version = b""
        self._changed = asyncio.Event()
        self._refresh_lock = asyncio.Lock()

    @property
    def node_id(self) -> int:
        """This worker's node id; -1 while it is not registered."""
        return -1 if self._own_worker is None else self._own_worker.node_id

    # --- read from the cache -------------------------------------------------------------------------------

    def live(self, listener: str | None = None) -> Sequence[Worker]:
        """Return the live workers, sorted by node id."""
        return self._live_for(listener).workers

    def interval_multiplier(self) -> float:
        """Return the multiplier for the intervals between polls: above 1 with hundreds of workers."""
        return compute_interval_multiplier(len(self._live.workers))

    def list_for_clients(self, listener: str) -> Sequence[Worker]:
        """Return the workers to report to clients: the live ones, and those that left less than `GONE_S` ago."""
        live = self._live_for(listener).workers
        if not self._gone_since_s:
            return live
        self._forget_gone()
        live_ids = {worker.node_id for worker in live}
        departed = (worker.for_listener(listener) for worker in self._gone_since_s if worker.node_id not in live_ids)
        return sorted((*live, *filter(None, departed)))

    def leader(self, topic: str, partition: int, listener: str | None = None) -> Worker:
        """Return the worker that clients use for a partition. Raises LEADER_NOT_AVAILABLE without live workers."""
        live = self._live_for(listener)
        if not live.workers:
            raise KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, "There is no live worker.")
        return live.owner(f"{topic}:{partition}")

    def forget_deleted(self, existing: Mapping[bytes, Topic]) -> None:
        """Drop the cached results of `find_led_partitions` for all topics except those in `existing`."""
        names = {topic.name for topic in existing.values()}
        self._led_cache = {key: partitions for key, partitions in self._led_cache.items() if key[1] in names}

    async def find_led_partitions(self, topics: Iterable[Topic]) -> list[tuple[Topic, int]]:
        """Return the partitions of these topics that this process leads. They are cached until the workers change."""
        own_worker = self._own_worker
        live = self._live
        cache = self._led_cache
        if own_worker is None:
            return []
        if len(cache) >= LED_TOPICS_MAX:
            cache.clear()
        led_partitions: list[tuple[Topic, int]] = []
        checked_count = 0
        for topic in list(topics):  # a copy, because topics can change while other tasks run
            key = own_worker.node_id, topic.name, topic.partitions
            partitions = cache.get(key)
            if partitions is None:
                partitions = []
                for partition in range(topic.partitions):
                    if live.owns(own_worker.node_id, f"{topic.name}:{partition}"):
                        partitions.append(partition)
                    checked_count += 1
                    if checked_count % KEYS_AT_ONCE == 0:
                        await asyncio.sleep(0)  # let other tasks run
                cache[key] = partitions
            led_partitions += ((topic, partition) for partition in partitions)
        return led_partitions

    def owns(self, key: str) -> bool:
        """Return whether this process is the `coordinator` of a key."""
        return self._own_worker is not None and self._live.owns(self._own_worker.node_id, key)

    def coordinator(self, key: str, listener: str | None = None) -> Worker:
        """Return the worker for a group or transactional id. Raises COORDINATOR_NOT_AVAILABLE without live workers."""
        live = self._live_for(listener)
        if not live.workers:
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "There is no live worker.")
        return live.owner(key)

    def controller(self, listener: str | None = None) -> Worker:
        """Return the worker with the lowest node id. Clients send admin requests to it, but any can serve them."""
        live = self._live_for(listener).workers
        if not live:
            raise KafkaError(ErrorCode.BROKER_NOT_AVAILABLE, "There is no live worker.")
        return live[0]

    def is_controller(self) -> bool:
        """Return whether this process is the controller."""
        return bool(self.live()) and self.controller().node_id == self.node_id

    def is_oldest(self, listener: str) -> bool:
        """Return whether no live worker with this listener has joined before this one.

        A worker that joins later has a higher rank. Between equal ranks, the lower node id counts as older.
        """
        return all((self._rank, self.node_id) <= (_rank(worker), worker.node_id) for worker in self.live(listener))

    def levels(self) -> Levels:
        """Return the levels of Kafka's features that all live workers support."""
        live = self.live()
        cached_for, levels = self._levels_cache
        if live is not cached_for:
            levels = common_levels(worker.features for worker in live)
            self._levels_cache = live, levels
        return levels

    def any_tiered(self) -> bool:
        """Return whether a live worker can use the bucket."""
        return any(TIER in dict(worker.features) for worker in self.live())

    def tier_problem(self) -> str | None:
        """Return why topics cannot become tiered now, and the fix. Return None if all workers can use the bucket."""
        live = self.live()
        if not live:
            return "There is no worker with a bucket. Set tier_url for all workers."
        bucket_checksums = set()
        for worker in live:
            checksum = dict(worker.features).get(TIER)
            if not checksum:
                return f"The worker {worker} has no bucket. Set tier_url for all workers."
            bucket_checksums.add(checksum)
        if len(bucket_checksums) > 1:
            return "The workers use different buckets. Set the same tier_url for all, and restart them."
        return None

    def _live_for(self, listener: str | None) -> Rendezvous:
        """Return the live workers that have this listener, with its addresses. None means all workers."""
        if listener is None:
            return self._live
        cached_for, live = self._live_by_listener.get(listener, (None, None))
        if live is None or cached_for is not self._live.workers:
            at_listener = [worker.for_listener(listener) for worker in self._live.workers]
            live = Rendezvous(worker for worker in at_listener if worker is not None)
            self._live_by_listener[listener] = self._live.workers, live
        return live

    def certificates(self) -> dict[str, int]:
        """Return when the TLS certificates of the live workers end, in Unix time, by the address of the worker."""
        ends_s = {}
        for worker in self.live():
            features = dict(worker.features)
            if CERTIFICATE in features:
                ends_s[f"{worker.host}:{worker.port}"] = features[CERTIFICATE]
        return ends_s

    def saw_loss(self) -> bool:
        """Return whether this process or a live worker has seen Redis lose all topics."""
        return bool(self.losses()) or any(LOSSES in dict(worker.features) for worker in self.live())

    @property
    def silent(self) -> bool:
        """Whether workers are registered, but none has a recent heartbeat."""
        return self._version == b"silent"

    async def are_heartbeats_hindered(self) -> bool:
        """Return whether this process has seen Redis reject writes or fail within the last `worker_timeout_ms`.

        Then a worker without a recent heartbeat may still be alive.
        """
        if await self._storage.rejections():
            self._note_hindrance()
        return asyncio.get_running_loop().time() < self._hindered_until_s

    async def find_missing(self) -> dict[str, int]:
        """Return the workers that were killed or cannot reach Redis: the time of their last heartbeat, by address.

        A worker that was stopped normally is not missing. Neither is one that was replaced, or removed with `forget`.

        While Redis cannot store heartbeats, an old one does not show that its worker is dead.
        """
        keys = self._keys
        live_addresses = {f"{worker.host}:{worker.port}" for worker in self.live()}
        stored = parse_hash(await self._storage.call(keys.missing, "HGETALL", keys.missing))
        last_seen_ms = {address: int(seen_ms) for address, seen_ms in stored.items()}
        # Live workers move dead ones to the hash `missing`. If all have died, the last ones are still registered.
        if not live_addresses and not await self.are_heartbeats_hindered():
            registered = await self._storage.call(keys.workers, "HGETALL", keys.workers)
            for worker in _unpack_readable(registered[1::2]):
                if seen_ms := await self._storage.call(keys.beats, "ZSCORE", keys.beats, worker.node_id):
                    last_seen_ms[f"{worker.host}:{worker.port}"] = int(float(seen_ms))
        return {address: last_seen_ms[address] for address in sorted(last_seen_ms.keys() - live_addresses)}

    async def forget(self, address: str) -> bool:
        """Stop reporting the worker at this address as missing. Return False if it is not missing."""
        keys = self._keys
        script_keys = (keys.workers, keys.nodes, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent)
        arguments = (address, self._settings.worker_timeout_ms)
        return bool(await self._storage.run(script("forget_worker"), script_keys, arguments))

    # --- register ------------------------------------------------------------------------------------------

    async def register(
        self,
        host: str,
        port: int,
        rack: str | None = None,
        listeners: Iterable[tuple[str, str, int]] = (),
        settings: Iterable[tuple[str, str]] = (),
    ) -> int:
        """Join the live workers, and return the node id of this address. Replaces a worker with the same address.

        `listeners` has the name and the advertised host and port of each listener, and `settings` the name and the hash
        of each setting that must be the same in all workers.
        """
        # The rank orders the workers by when they joined. It is 0 until this one has got one.
        if listeners and not self._rank:
            self._rank = 1 + max(map(_rank, self.live()), default=0)
        listeners = tuple(listeners)
        settings = tuple(sorted(settings))
        features = self._features()
        keys = self._keys
        node_id, replaced = await self._storage.run(
            script("register_worker"),
            (keys.workers, keys.nodes, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent),
            (
                host,
                port,
                rack or "",
                self._instance_id,
                NODES_MAX,
                orjson.dumps(listeners),
                orjson.dumps(dict(settings)),
                orjson.dumps(dict(features)),
            ),
        )
        self._own_worker = Worker(
            int(node_id), host, port, rack=rack, listeners=listeners, settings=settings, features=features
        )
        self._replaced = False
        if replaced:
            log.info(  # no warning: usually the other one was killed just now, and if not, it logs an error
                "This worker replaces another one at %s:%d (node %d). If the other one still runs, give each worker its"
                " own --advertise address.",
                host,
                port,
                self.node_id,
            )
        if any(worker.node_id != self.node_id for worker in self._live.workers):
            self._on_gone()  # another worker may have left just before, with batches still on their way to Redis
        self.changed()  # `run` must now send heartbeats
        await self.refresh()
        return self.node_id

    async def deregister(self) -> None:
        """Leave the live workers, and notify the others."""
        own_worker = self._own_worker
        self._own_worker = None
        if own_worker is None or self._replaced:  # then the registration at this address is not this process's
            return
        keys = self._keys
        await self._storage.run(
            script("deregister_worker"),
            (keys.workers, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent),
            (own_worker.node_id, self._instance_id, f"{own_worker.host}:{own_worker.port}"),
        )

    async def raise_level(self, durability: Durability, level: int = LEVEL, version: str = VERSIONS[-1]) -> None:
        """Raise the format level of the stored data, so that older versions of RedBroker refuse to open them.

        Nothing changes if it is that high already. `version` is the first release that supports `level`. Raises
        UNSUPPORTED_VERSION if a live worker is too old for it, and REQUEST_TIMED_OUT if a failover could lose the
        change.
        """
        await self.refresh()
        if older_workers := [str(worker) for worker in self.live() if dict(worker.features).get(FEATURE, 0) < level]:
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                f"This needs RedBroker {version} or later in all workers. fix: update {', '.join(older_workers)}",
            )
        script_keys = (self._keys.needs, self._keys.versions, self._keys.changes)
        await durability.write(self._storage, "raise_level", script_keys, (level, version), required=True)

    # --- refresh -------------------------------------------------------------------------------------------

    def changed(self) -> None:
        """Refresh soon, because another process has changed something."""
        self._changed.set()

    async def refresh(self) -> None:
        """Read the live workers. If this process is one of them, send a heartbeat, or join again if it was removed."""
        async with self._refresh_lock:
            own_worker = self._own_worker
            if own_worker is None:
                await self._read()
                return
            if self._replaced:  # another worker has taken this address, so send no heartbeats until it is gone
                await self._read()
                removed = all(worker.node_id != own_worker.node_id for worker in self._live.workers)
                reason = "The worker that had replaced node %d is gone. This one joins again."
            else:
                removed = await self._send_heartbeat(own_worker) == b"expired"
                reason = "Node %d sent no heartbeat for worker_timeout_ms, or Redis was emptied. It joins again."
        if self._own_worker is not own_worker:  # it has left, or registered again, meanwhile
            return
        if removed:
            log.warning(reason, own_worker.node_id)
            self.on_removed()
            self._rank = 0  # so `register` ranks it as the newest worker
        # Registering again also publishes changed features, such as the end of a new certificate.
        if removed or (own_worker.features != self._features() and not self._replaced):
            await self.register(
                own_worker.host, own_worker.port, own_worker.rack, own_worker.listeners, own_worker.settings
            )

    @property
    def heartbeat_ms(self) -> float:
        """The time between two heartbeats. Hundreds of workers send fewer, as far as `worker_timeout_ms` allows."""
        interval_ms = max(self._settings.worker_heartbeat_ms, HEARTBEAT_GAP_MS * len(self.live()))
        return min(interval_ms, self._settings.worker_timeout_ms // 3)

    async def run(self) -> None:
        """Refresh after each notification, and unless the process is idle, at an interval. Never returns."""
        await repeat_after("The refresh of the workers", self._poll, self._wait_for_poll)

    async def _wait_for_poll(self) -> None:
        """Wait for a notification, or for the next heartbeat or poll. An idle app waits only for a notification."""
        while True:
            interval_ms = self.heartbeat_ms if self._own_worker else self._settings.metadata_refresh_ms
            await wait_for_event(self._changed, interval_ms / 1000)
            if self._changed.is_set() or self._own_worker or not self._storage.idleness.is_idle:
                self._changed.clear()
                return

    async def _poll(self) -> None:
        """Refresh within `worker_timeout_ms`. If that fails, keep the known workers, unless this one is cut off."""
        try:
            async with asyncio.timeout(self._settings.worker_timeout_ms / 1000):
                await self.refresh()
        except (KafkaError, TimeoutError) as error:
            log.debug("The heartbeat has failed. The last known workers stay in use: %s", error)
            self._note_hindrance()
            self._redirect_clients_if_cut_off()

    # --- private -------------------------------------------------------------------------------------------

    def _note_hindrance(self) -> None:
        """Remember for `worker_timeout_ms` that Redis could not store heartbeats."""
        self._hindered_until_s = asyncio.get_running_loop().time() + self._settings.worker_timeout_ms / 1000

    def _features(self) -> Levels:
        """Return the features that this worker publishes, as sorted pairs of a name and a number.

        Besides the feature levels of its version, they carry its state: its bucket, the end of its certificate, the
        losses that it has seen, and its rank. A state whose value is 0 is left out.
        """
        state = {
            TIER: self.tiered,
            CERTIFICATE: int(self.certificate_ends_s()),
            LOSSES: self.losses(),
            RANK: self._rank,
        }
        state_levels = [(name, level) for name, level in state.items() if level]
        return tuple(sorted((*PUBLISHED_LEVELS, *state_levels)))

    def _redirect_clients_if_cut_off(self) -> None:
        """Send clients to the other workers if no Redis master has replied for `worker_timeout_ms`."""
        own_worker = self._own_worker
        last_reply_s = max(self._heartbeat_s, self._storage.last_reply_s)
        silent_s = asyncio.get_running_loop().time() - last_reply_s
        if own_worker is None or self._replaced or silent_s < self._settings.worker_timeout_ms / 1000:
            return
        others = [worker for worker in self._live.workers if worker.node_id != own_worker.node_id]
        is_still_listed = len(others) < len(self._live.workers)
        if others and is_still_listed:
            log.warning(
                "Redis has not replied for worker_timeout_ms. Clients of node %d use the others.", own_worker.node_id
            )
            self._version = b""  # so that the next reply contains the workers
            self._set_live(others)

    async def _send_heartbeat(self, own_worker: Worker) -> bytes:
        """Send a heartbeat, update the live workers from the reply, and return its status, such as b"expired".

        If another worker has taken this address, remember that and log an error.
        """
        keys = self._keys
        address = f"{own_worker.host}:{own_worker.port}"
        status, *worker_list = await self._storage.run(
            script("worker_heartbeat"),
            (keys.workers, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent),
            (
                own_worker.node_id,
                self._instance_id,
                self._settings.worker_timeout_ms,
                self._version,
                address,
                NODES_MAX,
            ),
        )
        self._heartbeat_s = asyncio.get_running_loop().time()
        if status == b"replaced" and self._own_worker is own_worker:
            self._replaced = True
            log.error(
                "Another worker has replaced this one at %s:%d (node %d), and clients use the other one. Stop one of"
                " them, or give each its own --advertise address.",
                own_worker.host,
                own_worker.port,
                own_worker.node_id,
            )
        self._update(*worker_list)
        return bytes(status)

    def _forget_gone(self) -> None:
        """Stop reporting the workers that left more than `GONE_S` ago."""
        # Keep reporting this worker itself, even if it is cut off from Redis: clients may be unable to reach another.
        now = asyncio.get_running_loop().time()
        self._gone_since_s = {
            worker: since
            for worker, since in self._gone_since_s.items()
            if now - since < GONE_S or worker == self._own_worker
        }

    async def _read(self) -> None:
        """Update the live workers from Redis, without sending a heartbeat."""
        keys = self._keys
        worker_list = await self._storage.run(
            script("live_workers"),
            (keys.workers, keys.beats, keys.versions),
            (self._version, self._settings.worker_timeout_ms),
        )
        self._update(*worker_list)

    def _update(self, version: bytes, workers: Sequence[bytes], changed_ids: Sequence[bytes] = ()) -> None:
        """Update the live workers from a reply of worker_history.lua, unless its version is known.

        Without `changed_ids`, `workers` has all workers. Otherwise it has only those with these node ids that still
        exist.
        """
        if version == self._version:
            return
        self._version = bytes(version)
        if not changed_ids:
            self._listed.clear()
        for node_id in changed_ids:
            self._listed.pop(int(node_id), None)
        self._listed.update((worker.node_id, worker) for worker in _unpack_readable(workers))
        live_by_id = dict(self._listed)
        if self._own_worker is not None and not self._replaced:
            # This worker is alive, even if another one has removed it.
            live_by_id[self._own_worker.node_id] = self._own_worker
        if tuple(sorted(live_by_id.values())) != self._live.workers:
            self._set_live(live_by_id.values())

    def _set_live(self, workers: Iterable[Worker]) -> None:
        """Replace the live workers, and remember which have left. In a worker, call `on_gone` if one may have left.

        `_gone_since_s` lets `list_for_clients` report a departed worker a little longer. `on_gone` matters because
        its last batches may still reach Redis, after later ones that its producers send to this worker.
        """
        before = self._live
        self._live = Rendezvous(workers)
        self._led_cache = {}
        self._forget_gone()
        live = {worker.node_id: worker for worker in self._live.workers}
        departed = [worker for worker in before.workers if live.get(worker.node_id) != worker]
        self._gone_since_s |= dict.fromkeys(departed, asyncio.get_running_loop().time())
        self._gone_since_s = {
            worker: since for worker, since in self._gone_since_s.items() if live.get(worker.node_id) != worker
        }
        # If this worker finds others when it joins, one may have left just before.
        joined_others = not before.workers and any(worker != self._own_worker for worker in self._live.workers)
        # A worker that has only published another state, such as a loss of Redis, still has its clients' batches.
        # So does this one if it joins again, with a new rank.
        successors = [(worker, live.get(worker.node_id)) for worker in departed]
        has_left = any(
            after != self._own_worker and not _is_same_process(worker, after) for worker, after in successors
        )
        if self._own_worker and (has_left or joined_others):
            self._on_gone()


def _rank(worker: Worker) -> int:
    """Return a number that is higher for a worker that has joined later; 0 if it has published none."""
    return dict(worker.features).get(RANK, 0)


def _is_same_process(before: Worker, after: Worker | None) -> bool:
    """Return whether a worker is still the same process. A new one at its address gets a higher rank."""
    if after is None or not _rank(before) or _rank(before) != _rank(after):
        return False
    return before._replace(features=after.features) == after


def _unpack_readable(workers: Iterable[bytes]) -> Iterator[Worker]:
    """Decode the stored workers. Log and skip one in an unknown form, because it must not stop the others."""
    for stored in workers:
        try:
            yield _unpack(stored)
        except AttributeError, KeyError, TypeError, ValueError:
            log.error(make_later_version_error("A worker has registered in an unknown form").message)


def _unpack(stored: bytes) -> Worker:
    """Read what a worker has registered. The entry of a stopped one can be old, and have only the id and address."""
    value = orjson.loads(stored)
    listeners = tuple((name, host, port) for name, host, port, *_ in value.get("listeners", ()))
    settings = _items_of_type(value.get("settings", {}), str)
    features = _items_of_type(value.get("features", {}), int)
    return Worker(
        node_id=value["id"],
        host=value["host"],
        port=value["port"],
        rack=value.get("rack"),
        listeners=listeners,
        settings=settings,
        features=features,
    )


def _items_of_type[T](values: Mapping[str, Any], value_type: type[T]) -> tuple[tuple[str, T], ...]:
    """Return the sorted items whose value has this type. A later version may have added others."""
    return tuple(sorted((name, value) for name, value in values.items() if isinstance(value, value_type)))

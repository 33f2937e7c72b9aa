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

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import anyio
import anyio.lowlevel
import orjson

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError, known_later
from redbroker.engine.metadata.features import (
    ANNOUNCED,
    CERTIFICATE,
    LOSSES,
    RANK,
    TIER,
    UNANNOUNCED,
    Levels,
    common_levels,
)
from redbroker.engine.metadata.level import FEATURE, LEVEL, VERSIONS
from redbroker.engine.metadata.rendezvous import Rendezvous, Worker
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash
from redbroker.engine.stretch import stretch_for

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

T = TypeVar("T")

log = logging.getLogger(logger_name(__name__))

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
        self, storage: Storage, keys: MetaKeys, settings: Settings, gone: Callable[[], None] = lambda: None
    ) -> None:
        """`gone` is called in a worker when another one has left, or may have left just before this one joined.

        Not in apps: their producers send nothing through workers.
        """
        self._storage = storage
        self._keys = keys
        self._settings = settings
        self._on_gone = gone
        self._instance = secrets.token_hex(8)
        self.tiered = 0
        """A checksum of the URL of the bucket for tiered topics, which this worker registers; 0 without a bucket."""
        self.certificate_ends_s: Callable[[], float] = lambda: 0
        """When the TLS certificate of this worker ends, in Unix time; 0 without TLS. The others read it."""
        self.losses: Callable[[], int] = lambda: 0
        """How often this process has seen Redis lose all topics. The others read it."""
        self.on_removed: Callable[[], None] = lambda: None
        """Called when Redis does not have this worker any more."""
        self._own: Worker | None = None
        self._replaced = False
        self._rank = 0
        self._heartbeat_s = 0.0  # when Redis last replied to a heartbeat
        self._hindered_until_s = 0.0
        self._live = Rendezvous(())
        self._live_at: dict[str, tuple[Sequence[Worker], Rendezvous]] = {}  # by listener, with all live workers then
        self._led: dict[tuple[int, str, int], list[int]] = {}  # by node id, topic and its number of partitions
        self._levels: tuple[Sequence[Worker] | None, Levels] = (None, ())  # with the live workers then
        self._listed: dict[int, Worker] = {}  # what Redis has at `_version`
        self._gone: dict[Worker, float] = {}  # when each worker has left
        self._version = b""
        self._changed = anyio.Event()
        self._refreshing = anyio.Lock()

    @property
    def node_id(self) -> int:
        """This worker's node id; -1 while it is not registered."""
        return -1 if self._own is None else self._own.node_id

    # --- read from the cache -------------------------------------------------------------------------------

    def live(self, listener: str | None = None) -> Sequence[Worker]:
        """The live workers, sorted by node id."""
        return self._at(listener).workers

    def stretch(self) -> float:
        """The factor for the pauses between polls: above 1 with hundreds of workers."""
        return stretch_for(len(self._live.workers))

    def reported(self, listener: str) -> Sequence[Worker]:
        """The workers to report to clients: the live ones, and those that left less than `GONE_S` ago."""
        live = self._at(listener).workers
        if not self._gone:
            return live
        self._forget_gone()
        ids = {worker.node_id for worker in live}
        gone = (worker.at(listener) for worker in self._gone if worker.node_id not in ids)
        return sorted((*live, *filter(None, gone)))

    def leader(self, topic: str, partition: int, listener: str | None = None) -> Worker:
        """The worker that clients use for a partition. Raises LEADER_NOT_AVAILABLE without live workers."""
        live = self._at(listener)
        if not live.workers:
            raise KafkaError(ErrorCode.LEADER_NOT_AVAILABLE, "There is no live worker.")
        return live.owner(f"{topic}:{partition}")

    async def led(self, topics: Iterable[Topic]) -> list[tuple[Topic, int]]:
        """The partitions of these topics that this process leads. They are remembered until the workers change."""
        own = self._own
        live = self._live
        known = self._led
        if own is None:
            return []
        if len(known) >= LED_TOPICS_MAX:
            known.clear()
        led: list[tuple[Topic, int]] = []
        checked = 0
        for topic in [*topics]:
            key = own.node_id, topic.name, topic.partitions
            if (numbers := known.get(key)) is None:
                numbers = []
                for number in range(topic.partitions):
                    if live.owns(own.node_id, f"{topic.name}:{number}"):
                        numbers.append(number)
                    if (checked := checked + 1) % KEYS_AT_ONCE == 0:
                        await anyio.lowlevel.checkpoint()
                known[key] = numbers
            led += ((topic, number) for number in numbers)
        return led

    def owns(self, key: str) -> bool:
        """Whether this process is the `coordinator` of a key."""
        return self._own is not None and self._live.owns(self._own.node_id, key)

    def coordinator(self, key: str, listener: str | None = None) -> Worker:
        """The worker for a group or transactional id. Raises COORDINATOR_NOT_AVAILABLE without live workers."""
        live = self._at(listener)
        if not live.workers:
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "There is no live worker.")
        return live.owner(key)

    def controller(self, listener: str | None = None) -> Worker:
        """The worker with the lowest node id. Clients send admin requests to it, but any worker can serve them."""
        live = self._at(listener).workers
        if not live:
            raise KafkaError(ErrorCode.BROKER_NOT_AVAILABLE, "There is no live worker.")
        return live[0]

    def is_controller(self) -> bool:
        """Whether this process is the controller."""
        return bool(self.live()) and self.controller().node_id == self.node_id

    def is_oldest(self, listener: str) -> bool:
        """Whether no live worker has joined before this one."""
        return all((self._rank, self.node_id) <= (_rank(each), each.node_id) for each in self.live(listener))

    def levels(self) -> Levels:
        """The levels of Kafka's features that all live workers support."""
        if (live := self.live()) is not self._levels[0]:
            self._levels = live, common_levels(worker.features for worker in live)
        return self._levels[1]

    def any_tiered(self) -> bool:
        """Whether a live worker can use the bucket."""
        return any(TIER in dict(worker.features) for worker in self.live())

    def tier_problem(self) -> str | None:
        """Why topics cannot become tiered now, and the fix. None if all workers can use the bucket."""
        missing = [str(worker) for worker in self.live() if not dict(worker.features).get(TIER)]
        if self.live() and not missing:
            if len({dict(worker.features)[TIER] for worker in self.live()}) == 1:
                return None
            return "The workers use different buckets. Set the same tier_url for all, and restart them."
        who = f"The worker {missing[0]} has no bucket" if missing else "There is no worker with a bucket"
        return f"{who}. Set tier_url for all workers."

    def _at(self, listener: str | None) -> Rendezvous:
        """The live workers for clients of this listener; None means all."""
        if listener is None:
            return self._live
        source, live = self._live_at.get(listener, (None, None))
        if live is None or source is not self._live.workers:
            live = Rendezvous(filter(None, (worker.at(listener) for worker in self._live.workers)))
            self._live_at[listener] = self._live.workers, live
        return live

    def certificates(self) -> dict[str, int]:
        """When the TLS certificates of the live workers end, in Unix time, by the address of the worker."""
        features = ((f"{worker.host}:{worker.port}", dict(worker.features)) for worker in self.live())
        return {address: found[CERTIFICATE] for address, found in features if CERTIFICATE in found}

    def saw_loss(self) -> bool:
        """Whether this process or a live worker has seen Redis lose all topics."""
        return bool(self.losses()) or any(LOSSES in dict(worker.features) for worker in self.live())

    @property
    def silent(self) -> bool:
        """Whether workers are registered, but none has a recent heartbeat."""
        return self._version == b"silent"

    async def hindered(self) -> bool:
        """Whether Redis cannot store heartbeats, or could not within `worker_timeout_ms`, as this process saw."""
        if await self._storage.rejections():
            self._note_hindrance()
        return anyio.current_time() < self._hindered_until_s

    async def missing(self) -> dict[str, int]:
        """The workers that were killed or cannot reach Redis: their address, and the time of their last heartbeat.

        A worker that is stopped is not missing. Neither is one that was replaced or forgotten.
        """
        keys = self._keys
        live = {f"{worker.host}:{worker.port}" for worker in self.live()}
        stored = parse_hash(await self._storage.call(keys.missing, "HGETALL", keys.missing))
        found = {address: int(seen_ms) for address, seen_ms in stored.items()}
        if not live and not await self.hindered():  # no worker has removed the last ones
            registered = await self._storage.call(keys.workers, "HGETALL", keys.workers)
            for worker in _readable(registered[1::2]):
                if seen_ms := await self._storage.call(keys.beats, "ZSCORE", keys.beats, worker.node_id):
                    found[f"{worker.host}:{worker.port}"] = int(float(seen_ms))
        return {address: found[address] for address in sorted(found.keys() - live)}

    async def forget(self, address: str) -> bool:
        """Expect the worker at this address no longer. Returns False if it is not missing."""
        keys = self._keys
        names = (keys.workers, keys.nodes, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent)
        arguments = (address, self._settings.worker_timeout_ms)
        return bool(await self._storage.run(script("forget_worker"), names, arguments))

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
                self._instance,
                NODES_MAX,
                orjson.dumps(listeners),
                orjson.dumps(dict(settings)),
                orjson.dumps(dict(features)),
            ),
        )
        self._own = Worker(int(node_id), host, port, rack, listeners, settings, features)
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
            self._on_gone()
        self.changed()  # `run` must now send heartbeats
        await self.refresh()
        return self.node_id

    async def deregister(self) -> None:
        """Leave the live workers, and notify the others."""
        own = self._own
        self._own = None
        if own is None or self._replaced:
            return
        keys = self._keys
        await self._storage.run(
            script("deregister_worker"),
            (keys.workers, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent),
            (own.node_id, self._instance, f"{own.host}:{own.port}"),
        )

    async def raise_level(self, durability: Durability, level: int = LEVEL, version: str = VERSIONS[-1]) -> None:
        """Raise the level of the stored data, unless it is as high already. `version`: the first one that has it.

        Raises UNSUPPORTED_VERSION if a live worker could not open the data any more, and REQUEST_TIMED_OUT if a
        failover could lose the new level.
        """
        await self.refresh()
        if older := [str(worker) for worker in self.live() if dict(worker.features).get(FEATURE, 0) < level]:
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                f"This needs RedBroker {version} or later in all workers. fix: update {', '.join(older)}",
            )
        names = (self._keys.needs, self._keys.versions, self._keys.changes)
        await durability.write(self._storage, "raise_level", names, (level, version), required=True)

    # --- refresh -------------------------------------------------------------------------------------------

    def changed(self) -> None:
        """Refresh soon, because another process has changed something."""
        self._changed.set()

    async def refresh(self) -> None:
        """Read the live workers. If this process is one of them, send a heartbeat, or join again if it was removed."""
        async with self._refreshing:
            own = self._own
            if own is None:
                await self._read()
                return
            if self._replaced:
                await self._read()
                removed = all(worker.node_id != own.node_id for worker in self._live.workers)
                reason = "The worker that had replaced node %d is gone. This one joins again."
            else:
                removed = await self._send_heartbeat(own) == b"expired"
                reason = "Node %d sent no heartbeat for worker_timeout_ms, or Redis was emptied. It joins again."
        if self._own is own and (removed or (own.features != self._features() and not self._replaced)):
            if removed:
                log.warning(reason, own.node_id)
                self.on_removed()
                self._rank = 0
            await self.register(own.host, own.port, own.rack, own.listeners, own.settings)

    @property
    def heartbeat_ms(self) -> float:
        """The time between two heartbeats. Hundreds of workers send fewer, as far as `worker_timeout_ms` allows."""
        wanted_ms = max(self._settings.worker_heartbeat_ms, HEARTBEAT_GAP_MS * len(self.live()))
        return min(wanted_ms, self._settings.worker_timeout_ms // 3)

    async def run(self) -> None:
        """Refresh every `heartbeat_ms` and after each notification. Never returns."""
        settings = self._settings
        while True:
            with anyio.move_on_after((self.heartbeat_ms if self._own else settings.metadata_refresh_ms) / 1000):
                await self._changed.wait()
            self._changed = anyio.Event()
            try:
                with anyio.fail_after(settings.worker_timeout_ms / 1000):
                    await self.refresh()
            except (KafkaError, TimeoutError) as error:
                log.debug("The heartbeat has failed. The last known workers stay in use: %s", error)
                self._note_hindrance()
                self._yield_clients()

    # --- private -------------------------------------------------------------------------------------------

    def _note_hindrance(self) -> None:
        self._hindered_until_s = anyio.current_time() + self._settings.worker_timeout_ms / 1000

    def _features(self) -> Levels:
        more = ((TIER, self.tiered), (CERTIFICATE, int(self.certificate_ends_s())), (LOSSES, self.losses()))
        return tuple(sorted((*ANNOUNCED, *(each for each in (*more, (RANK, self._rank)) if each[1]))))

    def _yield_clients(self) -> None:
        """Send clients to the other workers if no Redis master has replied for `worker_timeout_ms`."""
        own = self._own
        last_reply_s = max(self._heartbeat_s, self._storage.last_reply_s)
        silent_s = anyio.current_time() - last_reply_s
        if own is None or self._replaced or silent_s < self._settings.worker_timeout_ms / 1000:
            return
        others = [worker for worker in self._live.workers if worker.node_id != own.node_id]
        if others and len(others) < len(self._live.workers):
            log.warning("Redis has not replied for worker_timeout_ms. Clients of node %d use the others.", own.node_id)
            self._version = b""  # so that the next reply contains the workers
            self._set_live(others)

    async def _send_heartbeat(self, own: Worker) -> bytes:
        keys = self._keys
        address = f"{own.host}:{own.port}"
        status, *listed = await self._storage.run(
            script("worker_heartbeat"),
            (keys.workers, keys.beats, keys.versions, keys.changes, keys.missing, keys.absent),
            (own.node_id, self._instance, self._settings.worker_timeout_ms, self._version, address, NODES_MAX),
        )
        self._heartbeat_s = anyio.current_time()
        if status == b"replaced" and self._own is own:
            self._replaced = True
            log.error(
                "Another worker has replaced this one at %s:%d (node %d), and clients use the other one. Stop one of"
                " them, or give each its own --advertise address.",
                own.host,
                own.port,
                own.node_id,
            )
        self._update(*listed)
        return bytes(status)

    def _forget_gone(self) -> None:
        # This worker stays, because clients may reach no other one.
        now = anyio.current_time()
        self._gone = {
            worker: since for worker, since in self._gone.items() if now - since < GONE_S or worker == self._own
        }

    async def _read(self) -> None:
        keys = self._keys
        listed = await self._storage.run(
            script("live_workers"),
            (keys.workers, keys.beats, keys.versions),
            (self._version, self._settings.worker_timeout_ms),
        )
        self._update(*listed)

    def _update(self, version: bytes, workers: Sequence[bytes], changed: Sequence[bytes] = ()) -> None:
        """Use the reply of list_workers.lua."""
        if version == self._version:
            return
        self._version = bytes(version)
        if not changed:
            self._listed.clear()
        for node_id in changed:
            self._listed.pop(int(node_id), None)
        self._listed.update((worker.node_id, worker) for worker in _readable(workers))
        found = dict(self._listed)
        if self._own is not None and not self._replaced:
            found[self._own.node_id] = self._own  # this worker is alive, even if another one has removed it
        if tuple(sorted(found.values())) != self._live.workers:
            self._set_live(found.values())

    def _set_live(self, workers: Iterable[Worker]) -> None:
        before = self._live
        self._live = Rendezvous(workers)
        self._led = {}
        self._forget_gone()
        live = {worker.node_id: worker for worker in self._live.workers}
        gone = [worker for worker in before.workers if live.get(worker.node_id) != worker]
        self._gone |= dict.fromkeys(gone, anyio.current_time())
        self._gone = {worker: since for worker, since in self._gone.items() if live.get(worker.node_id) != worker}
        if self._own and (gone or (not before.workers and set(self._live.workers) - {self._own})):
            self._on_gone()  # one may have left before this worker joined


def _rank(worker: Worker) -> int:
    return dict(worker.features).get(RANK, 0)


def _readable(workers: Iterable[bytes]) -> Iterator[Worker]:
    """The workers that this version can read. An unknown one must not stop the others."""
    for stored in workers:
        try:
            yield _unpack(stored)
        except (AttributeError, KeyError, TypeError, ValueError):
            log.error(known_later("A worker has registered in an unknown form").message)


def _unpack(stored: bytes) -> Worker:
    """Read what a worker of any version has registered."""
    value = orjson.loads(stored)
    listeners = tuple((name, host, port) for name, host, port, *_ in value.get("listeners", ()))
    settings = _known(value.get("settings", {}), str)
    features = _known(value.get("features", dict(UNANNOUNCED)), int)
    return Worker(value["id"], value["host"], value["port"], value.get("rack"), listeners, settings, features)


def _known(values: Mapping[str, Any], kind: type[T]) -> tuple[tuple[str, T], ...]:
    return tuple(sorted((name, value) for name, value in values.items() if isinstance(value, kind)))

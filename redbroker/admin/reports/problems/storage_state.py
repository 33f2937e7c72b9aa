"""Loads what Redis, the voters and the heartbeats of the workers show. storage.py makes problems of it."""

import asyncio
import contextlib
import re
import time
from collections.abc import Awaitable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.reports.problems.open_slots import OpenSlot, load_open_slots
from redbroker.base.errors import KafkaError
from redbroker.engine.keys import MetaKeys, PartitionKeys

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.admin.reports.voters import VoterStatus
    from redbroker.engine import Engine
    from redbroker.engine.health.losses import Loss
    from redbroker.engine.health.status import MasterStatus


WAIT_S = 1.0
"""A master that needs longer does not reply."""
READ_S = 2.0
"""For what is read from a master that has just replied."""
POLL_S = 0.5
FIRST_ACK_S = 3.0
"""A healthy replica needs two seconds for its first acknowledgement. Until then, it seems to load its data."""
REPLICA_FIELD = re.compile(r"ip=.*,state=(\w+),offset=(\d+),lag=(-?\d+)")
LAG_MAX_S = 2
"""As in lua/lib/in_sync_replicas.lua, which rejects the writes."""


class Copies(NamedTuple):
    """Whether a master has the copies that acks=all needs. The master is one of them."""

    in_sync: int = 1
    required: int = 1
    """For commits, metadata, and topics without their own `min.insync.replicas`."""
    stopped_topics: Sequence[str] = ()
    """The topics on this master whose own `min.insync.replicas` is above `in_sync`."""
    spared_topics: Sequence[str] = ()
    """Those whose own number is reached."""
    silent_s: int | None = None
    """For how long a connected replica has not acknowledged anything."""


class Master(NamedTuple):
    """A Redis master."""

    address: str
    replies: bool
    seconds: float = 0.0
    """How long its reply took."""
    used: int = 0
    """used_memory in bytes."""
    limit: int = 0
    """maxmemory in bytes; 0: none."""
    share: float = 0.0
    """The used share of maxmemory."""
    evicted: int = 0
    """Keys that Redis has deleted for lack of memory, if its policy allows that for records."""
    replicas: int = 0
    """How many are connected, in sync or not."""
    expected: int = 0
    """How many replicas it should have. It is 0 in a cluster with voters, whose own check reports missing replicas."""
    memory_level: int = 0
    """0: normal. 1: producers are slowed down. 2: their records are rejected."""
    rejects: str = ""
    """Why it rejects all writes: a key of `REJECTIONS`."""
    copies: Copies = Copies()
    has_metadata: bool = True


class StorageState(NamedTuple):
    """What is known at `now_ms`, for all readers.

    voters           None if the cluster has none
    missing_workers  the time of the last heartbeat of each killed worker, by address; None if that is unknown
    certificates     when the TLS certificate of each worker ends, in Unix time
    losses           those of all topics, the newest first; None if they could not be read
    awaits_recovery  Redis is empty, although the bucket of the tiered storage has records
    is_emptied       Redis has lost all topics. `emptied_ms` is when, if a process could store that
    """

    now_ms: int = 0
    masters: Sequence[Master] = ()
    open_slots: Sequence[OpenSlot] = ()
    voters: VoterStatus | None = None
    live_workers: int = 0
    missing_workers: Mapping[str, int] | None = {}
    certificates: Mapping[str, float] = {}
    losses: Sequence[Loss] | None = ()
    awaits_recovery: bool = False
    is_emptied: bool = False
    emptied_ms: int | None = None
    has_topics: bool = True
    is_redis_cluster: bool = False

    @property
    def rejections(self) -> dict[str, str]:
        """Why masters reject all writes, by address."""
        return {master.address: master.rejects for master in self.masters if master.rejects}

    @property
    def lacks_metadata(self) -> bool:
        """Whether the slot with the topics, the workers and the reports of processes cannot be used."""
        is_down = any(master.has_metadata and not master.replies for master in self.masters)
        return is_down or any(slot.has_metadata for slot in self.open_slots)

    @property
    def stops_reports(self) -> bool:
        """Whether processes cannot report that they run, so that services would seem to have stopped.

        Any master that rejects writes counts, because the members of its groups cannot store their heartbeats.
        """
        return self.lacks_metadata or bool(self.rejections)


async def load_storage_state(
    engine: Engine, extensions: ReportExtensions, *, through_worker: bool = False
) -> StorageState:
    """Load the state for all readers. It raises no KafkaError, and does not wait for a server that hangs.

    Pass `through_worker` if a worker has just forwarded the request, which proves that one runs.
    """
    masters, open_slots, voters = await asyncio.gather(
        _load_masters(engine),
        load_open_slots(engine, extensions, WAIT_S),
        extensions.load_voters(engine.storage, engine.settings),
    )
    state = StorageState(
        now_ms=int(time.time() * 1000),
        masters=masters,
        open_slots=open_slots,
        voters=voters,
        missing_workers=None,
        losses=None,
        is_redis_cluster=engine.storage.cluster,
    )
    if not state.lacks_metadata:
        missing_workers, losses, emptying = await asyncio.gather(
            try_within(READ_S, _load_missing_workers(engine, through_worker=through_worker)),
            try_within(READ_S, engine.log.losses.read()),
            try_within(READ_S, _load_emptying(engine)),
        )
        is_emptied, emptied_ms = emptying or (engine.workers.saw_loss(), None)
        state = state._replace(
            missing_workers=missing_workers, losses=losses, is_emptied=is_emptied, emptied_ms=emptied_ms
        )
    return state._replace(
        live_workers=len(engine.workers.live()),
        certificates=engine.workers.certificates(),
        awaits_recovery=engine.topics.lost,
        has_topics=bool(engine.topics.all()),
    )


async def update_storage_state(engine: Engine, extensions: ReportExtensions, state: StorageState) -> StorageState:
    """Return the state with what reading the lags has shown: losses that commits prove, or that Redis does reply."""
    await engine.log.loss_watch.finish(WAIT_S)
    if state.lacks_metadata:
        return await load_storage_state(engine, extensions)
    losses = await try_within(READ_S, engine.log.losses.read())
    return state if losses is None else state._replace(losses=losses)


async def try_within[T](timeout_s: float, loading: Awaitable[T]) -> T | None:
    """Return the result, or None after a KafkaError or `timeout_s`."""
    with contextlib.suppress(KafkaError, TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await loading
    return None


async def _load_masters(engine: Engine) -> list[Master]:
    """Ask each master how it is. Wait a little for a replica that has just connected, or it would seem missing."""
    storage = engine.storage
    slots = storage.slots()
    if not slots:  # the storage of `app.test()`
        return []
    statuses, rejections = await asyncio.gather(engine.status.load_masters(WAIT_S), storage.rejections(WAIT_S))
    until_s = time.monotonic() + FIRST_ACK_S
    while time.monotonic() < until_s and any(status and _has_new_replica(status.info) for status in statuses.values()):
        await asyncio.sleep(POLL_S)
        statuses = await engine.status.load_masters(WAIT_S)
    metadata_address = str(storage.master_of(MetaKeys(engine.settings.key_prefix).topics))
    # `slots` has one hash slot of each master. A failover may have brought another master meanwhile.
    slots |= storage.slots()
    masters = []
    for address, status in statuses.items():
        if status is None or address not in slots:
            expected = engine.durability.replicas(slots[address]) if address in slots else 0
            master = Master(address, replies=False, expected=expected)
        else:
            master = _build_master(engine, address, slots[address], status)
        masters.append(master._replace(rejects=rejections.get(address, ""), has_metadata=address == metadata_address))
    return masters


def _has_new_replica(info: Mapping[str, str]) -> bool:
    """Return whether a replica is online, and has yet to acknowledge a write."""
    return info.get("master_repl_offset") != "0" and any(",state=online,offset=0," in value for value in info.values())


def _build_master(engine: Engine, address: str, slot: int, status: MasterStatus) -> Master:
    """Return a master that has replied to INFO. `slot` is one of its hash slots."""
    info = status.info
    may_evict_records = info.get("maxmemory_policy", "").startswith("allkeys")
    return Master(
        address,
        replies=True,
        seconds=status.seconds,
        used=int(info.get("used_memory", 0)),
        limit=int(info.get("maxmemory", 0)),
        share=engine.pressure.shares.get(address, 0.0),
        evicted=int(info.get("evicted_keys", 0)) if may_evict_records else 0,
        replicas=int(info["connected_slaves"]),
        expected=0 if engine.storage.quorum else engine.durability.replicas(slot),
        memory_level=engine.pressure.levels.get(address, 0),
        copies=_count_copies(engine, address, slot, info),
    )


def _count_copies(engine: Engine, address: str, slot: int, info: Mapping[str, str]) -> Copies:
    """Compare the copies of a master that are in sync with those that acks=all needs.

    Of the topics on this master with their own min.insync.replicas, it lists those whose writes have stopped, and those
    that are spared while writes with the default have stopped.
    """
    if engine.storage.service:  # managed Redis shows only the number of its replicas
        replica_count = int(info["connected_slaves"])
        silent_s = None
    else:
        replica_count, silent_s = count_following_replicas(info)
    in_sync = 1 + replica_count
    required = engine.durability.required_copies(None, slot)
    stopped_topics: list[str] = []
    spared_topics: list[str] = []
    for topic in engine.topics.all().values():
        is_stopped = in_sync < engine.durability.required_copies(topic, slot)
        if topic.min_insync_replicas and (is_stopped or in_sync < required):
            key_pattern = PartitionKeys.states(engine.settings.key_prefix, topic.name)
            if any(str(engine.storage.master_of(key_pattern % index)) == address for index in range(topic.partitions)):
                names = stopped_topics if is_stopped else spared_topics
                names.append(topic.name)
    return Copies(in_sync, required, sorted(stopped_topics), sorted(spared_topics), silent_s)


def count_following_replicas(info: Mapping[str, str]) -> tuple[int, int | None]:
    """Return how many replicas in a master's INFO acknowledge writes, and for how long another has been silent."""
    count = 0
    silences_s = []
    for match in filter(None, map(REPLICA_FIELD.match, info.values())):
        state, offset, lag_s = match.groups()
        is_loading = state != "online" or (offset == "0" and info.get("master_repl_offset") != "0")
        if is_loading:
            continue
        if int(lag_s) <= LAG_MAX_S:
            count += 1
        else:
            silences_s.append(int(lag_s))
    return count, max(silences_s, default=None)


async def _load_missing_workers(engine: Engine, *, through_worker: bool) -> dict[str, int] | None:
    """Read the live workers again, and return the missing ones; None if workers without a heartbeat may still run."""
    workers = engine.workers
    if workers.node_id < 0:  # this process is no worker, which would learn of the others with each heartbeat
        await workers.refresh()
    # No worker has a new heartbeat. That proves nothing if one has just forwarded this request, or if heartbeats cannot
    # be stored.
    if workers.silent and (through_worker or await workers.are_heartbeats_hindered()):
        return None
    return await workers.find_missing()


async def _load_emptying(engine: Engine) -> tuple[bool, int | None]:
    """Return whether Redis has lost all topics and no recovery has restored them, and when, if that is stored.

    A worker that has seen the loss also publishes it for as long as it runs, but without a time.
    """
    emptied_ms = await engine.log.losses.read_emptied_ms()
    if emptied_ms is None and not engine.workers.saw_loss():
        return False, None
    return not await _was_recovered(engine), emptied_ms


async def _was_recovered(engine: Engine) -> bool:
    """Return whether `redbroker tier recover` has ended since Redis was last empty. It then stores the time."""
    key = MetaKeys(engine.settings.key_prefix).tier
    ended_ms: bytes | None = await engine.storage.call(key, "HGET", key, "recovery")
    return ended_ms is not None and ended_ms.isdigit()

"""Notes the requests that show where a Kafka consumer begins (`engine/groups/first_positions.py`).

No response waits for this: a consumer that begins at the end misses each record that is sent before it has asked for
the end. So the `note_` functions only add a step to the worker's `Bookkeeping`, with the time of their request.

The SDK commits its first positions, unless its user commits by hand.
"""

import hashlib
from collections.abc import Iterable, Mapping
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.types import TopicPartition
from redbroker.engine.groups.deleted_unread import SKIPPED, UnreadRange
from redbroker.engine.groups.first_positions import (
    START_MS,
    AskedEnd,
    confirm_positions,
    find_earliest_ms,
    note_lookups,
    open_positions,
)
from redbroker.engine.groups.group_types import find_partition_owners
from redbroker.engine.groups.offsets import NO_COMMIT, Committed
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext
    from redbroker.broker.state.connection_state import ConnectionState
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Read

COMMITS_DELAY_S = 0.05
"""The note of an OffsetFetch request waits so long. It would compete with the ListOffsets request that follows."""
DELAY_S = 1.0
"""The note of a ListOffsets request waits so long for that of the OffsetFetch request, which another worker stores."""


class Origin(NamedTuple):
    """Which client has sent a request, as a hash, and when, by the monotonic clock."""

    client: str
    time_s: float


def note_commits(ctx: RequestContext, name: str, commits: Mapping[TopicPartition, Committed]) -> None:
    """Have it stored, in the background, for which partitions an OffsetFetch request of the group has no commit.

    This is the first of three requests that show that a Kafka consumer begins at the end of a partition; ListOffsets
    and Fetch follow. The SDK is left out, because it commits where it begins. So is a client that may not read the
    group `name`, and thus is no member.
    """
    partitions = [partition for partition, commit in commits.items() if commit is NO_COMMIT]
    if not partitions or ctx.connection.is_sdk or not ctx.allows(Permission.READ_GROUP, name, quiet=True):
        return
    origin = Origin(_hash_client(ctx), monotonic())
    owner_suffix = f" {ctx.client_id or ''} {ctx.session.host}"
    step = partial(_store_uncommitted, ctx.engine, origin, name, partitions, owner_suffix)
    ctx.broker.bookkeeping.add(step, key=("commits", origin.client), delay_s=COMMITS_DELAY_S, size=len(partitions))


def note_ends(ctx: RequestContext, ends: Mapping[TopicPartition, int | None]) -> None:
    """Have it stored, in the background, which end offsets a ListOffsets request has returned to a Kafka client.

    In `ends`, None means that it has asked for another offset. A consumer begins at the end if it has found no commit
    (`note_commits`), asks for the end, and then fetches from there (`note_reads`). For that last check, the partitions
    are added to `watched_ends` at once, and to `asked_ends` as soon as it is known that the client has found no commit
    there. The others are then no longer watched.
    """
    connection = ctx.connection
    if not ends or connection.is_sdk:
        return
    engine = ctx.engine
    bookkeeping = ctx.broker.bookkeeping
    origin = Origin(_hash_client(ctx), monotonic())

    async def store() -> None:
        try:
            await bookkeeping.wait_for(("commits", origin.client))
            asked_ends = await note_lookups(engine.activity, origin.client, ends, request_s=origin.time_s)
            connection.asked_ends.update(asked_ends)
        finally:
            _unwatch_unasked(connection, ends, origin.time_s)

    if not bookkeeping.add(store, key=("ends", origin.client), delay_s=DELAY_S, size=len(ends)):
        return  # too much is pending, so the step was dropped
    for partition, end in ends.items():
        if end is not None:
            connection.watched_ends[partition] = origin.time_s


def note_reads(ctx: RequestContext, reads: Iterable[Read]) -> None:
    """Have it checked, in the background, whether a Fetch request reads from the ends that its client has asked for.

    That would show that a consumer begins at the end. `watched_ends` has the partitions for whose end the client has
    asked, and when. Only the first read after that counts, and partitions without one are dropped after `START_MS`.
    """
    watched_ends = ctx.connection.watched_ends
    offsets = {}
    for read in reads:
        partition = TopicPartition(read.topic.name, read.partition)
        if watched_ends.pop(partition, None) is not None:
            offsets[partition] = read.offset
    oldest_s = monotonic() - START_MS / 1000
    expired_partitions = [partition for partition, asked_s in watched_ends.items() if asked_s < oldest_s]
    for partition in expired_partitions:  # they keep the connection from the fast path
        del watched_ends[partition]
        ctx.connection.asked_ends.pop(partition, None)
    if offsets:
        step = partial(_confirm_starts_at_end, ctx.engine, ctx.connection, offsets)
        ctx.broker.bookkeeping.add(step, key=("ends", _hash_client(ctx)), size=len(offsets))


async def _store_uncommitted(
    engine: Engine, origin: Origin, name: str, partitions: Iterable[TopicPartition], owner_suffix: str
) -> None:
    """Store that a client has found no commit of the group `name`, in those of the partitions that it is assigned.

    Its next requests then show whether it begins at their end. The owner of a partition has the form `member_id epoch
    client_id host`, and `owner_suffix` has the last two parts for this client.
    """
    opened_ms = await find_earliest_ms(engine.activity, origin.time_s)
    # The group is loaded last. Its offsets can only be deleted without a member, which then gets no position.
    group = await engine.groups.get(name)
    owners = find_partition_owners(group) if group else {}
    member_ids = {}
    for partition in partitions:
        owner = owners.get(str(partition), "")
        if owner.endswith(owner_suffix):
            member_id, _, _epoch = owner.removesuffix(owner_suffix).rpartition(" ")
            member_ids[partition] = member_id
    if member_ids:
        await open_positions(engine.activity, name, origin.client, member_ids, engine.topics.all(), opened_ms=opened_ms)


def _unwatch_unasked(connection: ConnectionState, partitions: Iterable[TopicPartition], asked_s: float) -> None:
    """Stop watching the partitions in which the request at `asked_s` was the last one, and no consumer begins."""
    for partition in partitions:
        if connection.watched_ends.get(partition) == asked_s and partition not in connection.asked_ends:
            del connection.watched_ends[partition]


async def _confirm_starts_at_end(
    engine: Engine, connection: ConnectionState, offsets: Mapping[TopicPartition, int]
) -> None:
    """Store that a consumer begins at the end, wherever it fetches from the end offset that ListOffsets returned.

    `offsets` are those of its first Fetch request since then. If an earlier member has begun at a lower end without a
    commit, the records in between are stored as skipped.
    """
    read_ends = {}
    for partition, offset in offsets.items():
        asked = connection.asked_ends.pop(partition, None)
        if asked and asked.position.offset == offset:
            read_ends[partition] = asked
    for partition in await confirm_positions(engine.activity, read_ends):
        await _store_skipped(engine, partition, read_ends[partition])


async def _store_skipped(engine: Engine, name: TopicPartition, asked: AskedEnd) -> None:
    """Store as a loss of the group that it has skipped records, because two members have each begun at the end.

    The first has committed nothing, so the second has begun at a later end. Nothing is stored for a group without any
    commit: a group that never commits does not want these records.
    """
    topic = engine.topics.get(name.topic)
    if topic is None or not await engine.offsets.fetch(asked.group):
        return
    start = asked.position.earlier_end
    end = asked.position.offset
    [count] = await engine.status.count_records([(topic, name.partition, start, end)])
    if count and count.records:
        # The earlier member may have read them, and ended before its commit.
        skipped = UnreadRange(asked.group, start, end, count.records, is_exact=False, has_members=True, loss=SKIPPED)
        await engine.reading.deleted_unread.add(engine.log.partitions.get(topic, name.partition), skipped)
        if await engine.groups.get(asked.group) is None:  # its deletion has overtaken this count
            await engine.reading.deleted_unread.forget(asked.group, topics=None)


def _hash_client(ctx: RequestContext) -> str:
    client = (ctx.session.principal, ctx.session.host, ctx.client_id)
    return hashlib.sha256(ascii(client).encode()).hexdigest()[:16]

"""Lets a group continue the work of its former name in one topic: the part of `formerly=` that needs Redis.

Each process of the new name calls `take_over_group` before it joins, and again every few seconds:

    1. reserve the topic in the old group (`engine/rules/reservation.py`). That fails while the old name reads it
    2. give the new group the offsets at which the old one is ahead
    3. store the rename
    4. copy the offsets of the new group back, marked as `FOLLOWS`. After a rollback, the old name continues there

The mark sets a copy apart from progress of the old name. So step 2 never undoes a reset of the new group. Each step can
be repeated, by any number of processes at once.
"""

import asyncio
import re
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.applications import is_application_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.retry_topics import build_retry_pattern
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.group_types import is_subscribed
from redbroker.engine.groups.maintenance import require_empty
from redbroker.engine.groups.offsets import NO_COMMIT, UNSTABLE, Commit, parse_partition_field
from redbroker.engine.groups.renames import FOLLOWS, find_new_name, is_copied
from redbroker.engine.rules.assigned_group import AssignedGroup
from redbroker.engine.rules.consumer_group import ConsumerGroup, ConsumerHeartbeat
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.done_records import copy_done
from redbroker.engine.rules.group_position import find_done_end
from redbroker.engine.rules.reconciliation import LEAVE
from redbroker.engine.rules.reservation import PLACEHOLDER_PREFIX, Reserve, is_placeholder
from redbroker.engine.rules.skipped_events import read_ledgers

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.rules.group import Group

RESERVED_MS = 7 * 86_400_000
"""For so long after a rename, the old name is reserved. Then the old group can expire."""
SESSION_MS_MIN = 30_000
COPY_ATTEMPTS = 10
STABLE_POLLS = 20
STABLE_POLL_S = 0.05
NOT_RESERVED = 0
"""The result of `take_over_group` if there is nothing to take over or to reserve."""


class Succession(NamedTuple):
    """One process of the group `new` continues the work of `old` in a topic. `process_id` is unique to its run."""

    old: str
    new: str
    topic: str
    process_id: str
    host: str
    service: str

    @property
    def member_id(self) -> str:
        """The id of its placeholder in the old group."""
        return PLACEHOLDER_PREFIX + self.process_id


class _Offsets(NamedTuple):
    """The offsets of a group in one topic."""

    commits: dict[TopicPartition, Commit]
    """As the other name gets them: their metadata has only the done records, and the skipped events."""
    copied: set[TopicPartition]
    """The partitions whose offset is marked as `FOLLOWS`."""
    entries: dict[TopicPartition, bytes]
    """As they are stored, for compare and set."""


async def is_stored(engine: Engine, succession: Succession) -> bool:
    """Return whether the rename is stored, and holds."""
    link = await engine.renames.find_link(succession.old, succession.topic)
    return link is not None and link.new == succession.new


async def take_over_group(engine: Engine, succession: Succession) -> int:
    """Take over the offsets of the old name, and reserve it. Return the placeholder's epoch, or `NOT_RESERVED`.

    Raises NON_EMPTY_GROUP while the old name reads the topic, UNSTABLE_OFFSET_COMMIT while it has an open transaction,
    and INVALID_REQUEST if its work cannot be taken over.

    To reserve it, this process puts a placeholder into the old group: a member that holds all partitions of the topic,
    so that a process with the old name gets none. `NOT_RESERVED` means that none is needed, or no longer.
    """
    if not await _needs_reservation(engine, succession):
        await _remove_placeholder(engine, succession)
        return NOT_RESERVED
    event = await _build_reservation(engine, succession)
    try:
        epoch: int = await engine.groups.handle(succession.old, event)
    except KafkaError as error:
        if error.code is ErrorCode.NON_EMPTY_GROUP:
            with suppress(KafkaError):  # it removes killed members, which without workers no other process does
                await require_empty(engine.groups, engine.settings, succession.old)
        raise
    if await _has_open_transaction(engine, succession.old, succession.topic):
        raise KafkaError(ErrorCode.UNSTABLE_OFFSET_COMMIT, f"Group {succession.old} has an open transaction.")
    await _align_offsets(engine, succession)
    return epoch


async def release_group(engine: Engine, succession: Succession) -> None:
    """Copy the last offsets to the old name, and end the reservation of this process. Call it after it has left."""
    group = await engine.groups.get(succession.old)
    if group is None or succession.member_id not in group.members:
        return
    for _ in range(STABLE_POLLS):  # the last transaction of the process may still be ending
        if not await _has_open_transaction(engine, succession.new, succession.topic):
            break
        await asyncio.sleep(STABLE_POLL_S)
    await take_over_group(engine, succession)  # this also copies the offsets of the new name to the old one
    await _remove_placeholder(engine, succession)


async def _needs_reservation(engine: Engine, succession: Succession) -> bool:
    """Return whether this process must keep the group's old name from reading the topic. Raises if `formerly` is wrong.

    That is so until the rename is stored, and then for `RESERVED_MS`, or while members of the old name want the topic.
    """
    old, new, topic = succession.old, succession.new, succession.topic
    group = await engine.groups.get(old)
    if group is None:
        return False
    is_reserved_already = succession.member_id in group.members
    if not is_reserved_already:
        await _require_consumer_group(engine, old, group)
    link = await engine.renames.find_link(old, topic)  # the stored rename of `old` in this topic
    if link is None:
        return await _may_be_of_own_service(engine, succession, group)
    if link.new == new:
        if link.since_ms is None:  # `redbroker group rename` has done it
            return False
        return time.time() * 1000 < link.since_ms + RESERVED_MS or _has_readers(group, topic)
    # The old name was renamed to another group than this one.
    newest_name = find_new_name(await engine.renames.load(), old, topic)
    if newest_name is None:  # that group was deleted, so this one takes over
        return True
    if newest_name == new:  # that group has become this one
        return False
    raise KafkaError(
        ErrorCode.INVALID_REQUEST,
        f"formerly = {old!r} is wrong: another group continues its work in {topic} already. Fix: name that group, which"
        " was the last name of this one.",
    )


async def _may_be_of_own_service(engine: Engine, succession: Succession, group: Group) -> bool:
    """Return whether the old group may be of this service. Raises if it is another's, and has work in the topic."""
    old, topic = succession.old, succession.topic
    services = _find_services(group, topic)
    if not services or succession.service in services:
        return True
    offsets = await _load_offsets(engine, old, topic)
    if not offsets.commits and not _has_readers(group, topic):
        return False
    owner = min(services)
    raise KafkaError(
        ErrorCode.INVALID_REQUEST,
        f"formerly = {old!r} is wrong: that is a group of the service {owner}, which would get no more records of"
        f" {topic}. This service is {succession.service}. Fix: correct or remove formerly. If you have renamed the"
        f" service, too, deploy it once with RedBroker(service_name={owner!r}).",
    )


def _find_services(group: Group, topic: str) -> set[str]:
    """Return the services that are known to use a group in a topic, or if there is none, in other topics."""
    if not isinstance(group, ConsumerGroup):
        return set()
    uses = [(name, service) for name, (service, _) in group.handlers.items()]
    for member in group.members.values():
        if member.label is not None:  # a group without stored handlers has only these
            uses += [(name, member.label.service) for name in member.topics]
    services_in_topic = {service for name, service in uses if name == topic}
    return services_in_topic or {service for _, service in uses}


def _has_readers(group: Group, topic: str) -> bool:
    if not isinstance(group, AssignedGroup):
        return bool(group.members) and is_subscribed(group, topic)
    members = [member for member in group.members.values() if not is_placeholder(member.id)]
    return any(topic in group.subscribed_names(member) for member in members)


async def _require_consumer_group(engine: Engine, name: str, group: Group) -> None:
    if group.type in ("share", "streams") or await is_application_name(engine, name):
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"formerly = {name!r} is wrong: that is a queue or a stream application, whose progress is more than"
            " offsets. Fix: remove formerly.",
        )


async def _build_reservation(engine: Engine, succession: Succession) -> Reserve:
    """Return the event that lets this process hold the partitions of the topic and its retry topics in the old group.

    It adds or renews a placeholder member there, so that a process with the old name gets none of them.
    """
    await engine.topics.reload()
    retry_pattern = re.compile(build_retry_pattern(succession.topic, succession.old))
    topics = [
        topic
        for name, topic in engine.topics.all().items()
        if name == succession.topic or retry_pattern.fullmatch(name)
    ]
    new_session_ms = engine.groups.settings_of(succession.new).group_consumer_session_timeout_ms
    return Reserve(
        member_id=succession.member_id,
        new_name=succession.new,
        host=succession.host,
        topics=tuple(sorted(topic.name for topic in topics)),
        partitions=frozenset((topic.id.hex, index) for topic in topics for index in range(topic.partitions)),
        session_timeout_ms=max(SESSION_MS_MIN, new_session_ms),
    )


async def _has_open_transaction(engine: Engine, group: str, topic: str) -> bool:
    """Return whether a transaction may still change an offset of a group in a topic, or in its retry topics."""
    retry_pattern = build_retry_pattern(topic, group)
    commits = await engine.offsets.fetch(group, stable=True)
    names = {partition.topic for partition, commit in commits.items() if commit is UNSTABLE}
    return any(name == topic or re.fullmatch(retry_pattern, name) for name in names)


async def _align_offsets(engine: Engine, succession: Succession) -> None:
    """Give the new group the commits in which the old one is ahead, store the rename, and copy all commits back.

    After a rollback, the old name continues at those copies. Their metadata begins with `FOLLOWS`, so that they never
    count as its own progress. A commit can name a journal, a separate list of its finished records, which is copied
    first. All this is repeated if another process changes an offset meanwhile.
    """
    old, new, topic = succession.old, succession.new, succession.topic
    for _ in range(COPY_ATTEMPTS):
        old_offsets = await _load_offsets(engine, old, topic)
        new_offsets = await _load_offsets(engine, new, topic)
        ahead = [
            commit
            for partition, commit in old_offsets.commits.items()
            if _is_ahead(partition, old_offsets, new_offsets)
        ]
        if ahead:
            if await _copy_journals(engine, ahead, source=old, target=new):
                await _store_commits(engine, new, ahead, new_offsets)
            continue  # load them again, whether or not they were stored
        if not await is_stored(engine, succession):
            await engine.renames.store_link(old, new, topic, since_ms=int(time.time() * 1000))
        copies = []
        for partition, commit in new_offsets.commits.items():
            copy = commit._replace(metadata=f"{FOLLOWS} {commit.metadata}".rstrip())
            old_commit = old_offsets.commits.get(partition)
            if partition not in old_offsets.copied or old_commit != commit:
                copies.append(copy)
        if not await _copy_journals(engine, copies, source=new, target=old):
            continue
        if not copies or await _store_commits(engine, old, copies, old_offsets):
            return
    raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, f"Too many processes change group {new!r} at the same time.")


def _is_ahead(partition: TopicPartition, old: _Offsets, new: _Offsets) -> bool:
    """Return whether the old name has handled records of a partition that the new one would handle again.

    `copied` has the partitions whose commit a rename has copied from another group, and so is no progress of its own.
    """
    if partition not in new.commits:
        return True
    if partition in old.copied:
        return False
    old_commit = old.commits[partition]
    new_commit = new.commits[partition]
    if old_commit.offset != new_commit.offset:
        return old_commit.offset > new_commit.offset
    # A waiting record holds the offset. So compare what the metadata says about finished records after it.
    old_end = find_done_end(old_commit.offset, old_commit.metadata)
    new_end = find_done_end(new_commit.offset, new_commit.metadata)
    old_note = copy_done(old_commit.metadata)  # it can also have only the attempts of waiting records
    if not old_note or old_note == copy_done(new_commit.metadata):
        return False
    return partition in new.copied or old_end > new_end


async def _copy_journals(engine: Engine, commits: list[Commit], *, source: str, target: str) -> bool:
    """Give the group `target` the journals that these commits of the group `source` name.

    A journal lists the finished records after a committed offset, if they do not fit in its metadata. A copy keeps its
    name. So equal positions have equal metadata, and the next copy adds only the new entries.

    Return False if one has just been replaced, or an entry is rejected. The caller then loads the commits again.
    """
    for commit in commits:
        pointer = parse_pointer(commit.offset, commit.metadata)
        if pointer is None:
            continue
        partition = TopicPartition(commit.topic, commit.partition)
        entries = await engine.done_journals.load(source, partition, pointer.name, pointer.entry_count)
        if len(entries) < pointer.entry_count:
            stored_commits = await engine.offsets.fetch(source, [partition])
            was_replaced = pointer.name not in stored_commits[partition].metadata
            if was_replaced:  # otherwise the missing entries are lost, and what is left is copied
                return False
        copied_entries = await engine.done_journals.load(target, partition, pointer.name, pointer.entry_count)
        for index in range(len(copied_entries), len(entries)):
            if not await engine.done_journals.append(target, partition, pointer.name, index, entries[index]):
                return False
    return True


async def _load_offsets(engine: Engine, group: str, topic: str) -> _Offsets:
    """Load the commits of a group in one topic, in the form in which a rename gives them to its other name.

    Their metadata keeps only the finished records after the offset, and the skipped events (the ledger). `entries` gets
    the stored bytes, for compare and set. `copied` gets the partitions whose commit is itself such a copy.
    """
    stored = {parse_partition_field(entry.field): entry for entry in await engine.offsets.load_entries(group)}
    ledgers = read_ledgers({partition: entry.committed for partition, entry in stored.items()})
    offsets = _Offsets(commits={}, copied=set(), entries={})
    for partition, (_, entry, committed) in stored.items():
        offsets.entries[partition] = entry
        if partition.topic != topic or committed is NO_COMMIT:
            continue
        ledger = ledgers[partition].encode() if partition in ledgers else ""
        metadata = f"{copy_done(committed.metadata)} {ledger}".strip()
        offsets.commits[partition] = Commit(*partition, committed.offset, committed.leader_epoch, metadata)
        if is_copied(committed):
            offsets.copied.add(partition)
    return offsets


async def _store_commits(engine: Engine, group: str, commits: list[Commit], known: _Offsets) -> bool:
    """Store offsets of a group, which may have members. Return False, and store none, if one has changed."""
    expected_entries = [known.entries.get(TopicPartition(commit.topic, commit.partition), b"") for commit in commits]
    return await engine.offsets.move(group, commits, expected_entries, despite_members=True) is None


async def _remove_placeholder(engine: Engine, succession: Succession) -> None:
    group = await engine.groups.get(succession.old)
    if group is not None and succession.member_id in group.members:
        await engine.groups.handle(succession.old, ConsumerHeartbeat(succession.member_id, LEAVE))

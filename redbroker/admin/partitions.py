"""Adds partitions to a topic, unless that would change the order in which the records of a key are handled.

Most keys then belong to another partition, but their old records stay where they are. So a new record could be handled
before an older one that still waits.
"""

import asyncio
from typing import TYPE_CHECKING

from redbroker.admin.cluster import RefusedError
from redbroker.admin.lookups import find_topic, quote_name
from redbroker.admin.records.reader import Reader
from redbroker.admin.reports import catalog
from redbroker.admin.topics import load_delayed_events, load_readers
from redbroker.base.command_lines import continue_message, format_command
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.units import format_count
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.unhandled import UnhandledRow
    from redbroker.engine.metadata.topic import Topic

COMMIT_S = 1.5
"""Within this time, a running handler or stream commits what it has finished."""
READS_MAX = 100
"""So many reads of about 1 MB search the backlog of a group for a key. A longer one is assumed to have one."""


async def add_partitions(cluster: Cluster, name: str, to: int, *, dry_run: bool = False, force: bool = False) -> int:
    """Increase the number of partitions of a topic to `to`, and return the number that it had before.

    Unless `force` is set, raise `RefusedError` if a stream application has state for its partitions, if delayed events
    wait, or if a handler or stream has yet to handle records with keys.
    """
    cluster.caller.require_change(Permission.ALTER_TOPIC, name)
    topic = await find_topic(cluster, name)
    if to > topic.partitions and not force:
        await cluster.require_permission(Permission.ALTER_TOPIC, name)  # no step of a refusal would help without it
        await _require_no_stream_state(cluster, name)
        await _require_no_delayed_events(cluster, name)
        await _require_no_unhandled_keys(cluster, topic)  # the last check, because its result is outdated soonest
    await cluster.add_partitions(name, to, validate_only=dry_run)
    return topic.partitions


def add_force_hint(refusal: RefusedError, name: str, to: int) -> RefusedError:
    """Return a refusal of `add_partitions` that also names the command which overrides it."""
    command = format_command("topic add-partitions", name, options=["--to", str(to), "--force"])
    return RefusedError(continue_message(str(refusal), f". To do it all the same, run `{command}`"))


async def _require_no_stream_state(cluster: Cluster, name: str) -> None:
    """Raise `RefusedError` if a stream application has state for the partitions of a topic."""
    for reader in await load_readers(cluster, name):
        if not reader["has_state"]:
            continue
        application = reader["id"]
        if application is None:
            raise RefusedError(f"a stream application that you may not see has state for the partitions of {name}")
        raise RefusedError(
            f"the stream application {application} has state for the partitions of {name}, and keys would move to"
            f" others; fix: `redbroker streams reset {application}`, or `streams delete {application}`. Old records"
            " stay where they are, so an app that reads them again needs .repartition()"
        )


async def _require_no_delayed_events(cluster: Cluster, name: str) -> None:
    """Raise `RefusedError` if delayed events wait. They would arrive in the partition that their key has had."""
    count = sum(row["count"] + row["undecided"] for row in await load_delayed_events(cluster, name))
    if count:
        wait = f"`{format_command('topic describe', name)}` shows no delayed events, and they are handled"
        raise _build_order_refusal(f"{name} has {format_count(count, 'delayed event')}", wait)


async def _require_no_unhandled_keys(cluster: Cluster, topic: Topic) -> None:
    """Raise `RefusedError` if a handler or stream has yet to handle records that have keys, or may have."""
    rows = await _load_unhandled(cluster, topic.name)
    if any(row["is_running"] for row in rows):  # they may have finished, and not committed yet
        await asyncio.sleep(COMMIT_S)
        rows = await _load_unhandled(cluster, topic.name)
    for row in rows:
        keys = await _describe_keys(cluster, topic, row)
        if keys is None:
            continue
        group = row["group"]
        is_visible = group is not None and cluster.caller.sees_group(group)
        owner = f"the group {quote_name(str(group))}" if is_visible else "a group that you may not see"
        wait = "`redbroker lag` shows 0 for the topic"
        if not row["is_running"]:
            wait += " (start that group, or delete it if it is no longer used)"
        raise _build_order_refusal(f"{owner} has yet to handle records of {topic.name} {keys}", wait)


async def _load_unhandled(cluster: Cluster, name: str) -> list[UnhandledRow]:
    """Return the handlers and streams that are behind in a topic. Raise `RefusedError` if the worker is too old."""
    try:
        return await cluster.load_report(catalog.TOPIC_UNHANDLED, name)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:
            raise
        raise RefusedError(
            f"this worker is too old to report whether records of {name} with keys still wait; fix: update it"
        ) from None


async def _describe_keys(cluster: Cluster, topic: Topic, row: UnhandledRow) -> str | None:
    """Say whether the records that a group has yet to handle have keys, or may have. Return None if none has one."""
    starts = {partition: start for partition, start, _ in row["ranges"]}
    ends = {partition: end for partition, _, end in row["ranges"]}
    reader = Reader(cluster, topic, starts, ends)
    try:
        await cluster.require_readable(topic.name)
    except KafkaError as error:
        if error.code is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
            raise
        return "that may have keys (you may not read them)"
    for _ in range(READS_MAX):
        if any(record.key is not None for _, record in await reader.read_records()):
            return "that have keys"
        if reader.is_done:
            return "that may have keys (a transaction is open)" if reader.unstable_count else None
    return "that may have keys (they are too many to search)"


def _build_order_refusal(problem: str, wait: str) -> RefusedError:
    """Return the refusal with the steps that keep the order. `wait` says until when the operator waits."""
    return RefusedError(
        f"{problem}. Keys would move to other partitions, so their records could be handled in the wrong order; fix:"
        f" stop the producers, wait until {wait}, add the partitions, and start the producers again"
    )

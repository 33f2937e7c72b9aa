"""A report about how far each group has come with some records. `redbroker trace` shows it."""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NotRequired, TypedDict

import orjson

from redbroker.admin.applications import Backlog, is_application_name, load_description
from redbroker.admin.reports.done import DoneRow, load_done_rows
from redbroker.admin.reports.held_tasks import load_held_tasks
from redbroker.admin.reports.share_records import NamedRecord, ShareRecordRow
from redbroker.admin.reports.skipped import LedgerRow, build_ledger_rows
from redbroker.admin.reports.waiting_keys import WaitingKeyRow, build_key_rows, load_reports
from redbroker.base.errors import UsageError
from redbroker.base.retry_topics import list_retry_stems
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.group_types import find_partition_owners
from redbroker.engine.metadata.configs import DLQ, default_dlq_name, queue_of
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.group import Group


RECORDS_MAX = 500
"""The most records that one request can name."""
AT_ONCE = 50


class ProgressRow(TypedDict):
    """How far one group has come in one topic."""

    group: str
    topic: str
    kind: Literal["consumer", "share", "queue"]
    members: int
    is_paused: bool
    takes_reruns: bool
    """Whether it may be a group of `subscribe`, to which a record can be sent alone."""
    commits: list[tuple[str, int, int]]
    """Topic, partition and offset, also in its retry topics. In a response of a worker, each is a list."""
    skipped_ends: list[tuple[int, int]]
    """Partition and offset at which it began because of a rename that has ended."""
    has_hidden_retries: bool
    """Whether the reader may not read one of its retry topics."""
    dead_letter_topic: str | None
    """That of a share group: None if it has none, and empty if the reader may not read it."""
    is_dead_letter_topic_missing: bool
    records: list[ShareRecordRow]
    """The requested records, if it is a share group."""
    now_ms: NotRequired[int]
    """When `records` were loaded, if it is a share group."""
    ledgers: NotRequired[list[LedgerRow]]
    """The events that a consumer group has skipped in the topic."""
    done: NotRequired[list[DoneRow]]
    """What a consumer group has done after `commits`. A share group has neither this nor waiting keys."""
    waiting_keys: NotRequired[list[WaitingKeyRow]]
    internal_topics: NotRequired[list[str]]
    """Those of a stream application that the reader may see, if the request has the option `times`."""
    has_held_tasks: NotRequired[bool]
    """Whether a failure holds a task of a stream application, if the request has the option `times`."""
    backlog: NotRequired[Backlog]
    """What waits in the internal topics of a stream application, if the request has the option `times`."""


class Progress(TypedDict):
    """The rows of all groups that the reader may see."""

    rows: list[ProgressRow]
    reads_all_topics: bool
    """Whether the reader has the permission to read topics of any name."""
    visible_groups: list[str]
    """Those of the option `groups` that the reader may see, whether they exist or not."""
    missing_groups: list[str]
    """Those of `visible_groups` that do not exist."""


async def load_progress(engine: Engine, extensions: ReportExtensions, request: ReportRequest) -> Progress:
    """Return a row for each group that reads the topic of a record in the option `records`, a JSON list.

    The option `times` is a JSON list with the timestamps of the records. With it, stream applications get a `backlog`.

    Records of topics that the reader may not read are ignored. Raises `UsageError` for a wrong option.
    """
    await engine.topics.reload()
    records_by_topic: dict[Topic, list[NamedRecord]] = {}
    for record in _parse_records(request.options.get("records", "")):
        topic = engine.topics.get(record.topic)
        if topic and request.allows(Permission.READ_TOPIC, topic.name) and 0 <= record.partition < topic.partitions:
            records_by_topic.setdefault(topic, []).append(record)
    names = sorted(group.name for group in await engine.groups.list() if request.sees_group(group.name))
    rows: list[ProgressRow] = []
    for chunk in split_into_chunks(names, AT_ONCE):
        for group_rows in await asyncio.gather(
            *(_load_rows(engine, extensions, name, records_by_topic, request) for name in chunk)
        ):
            rows += group_rows
    if request.options.get("times"):
        times_ms = _parse_list(request, "times", int, items_are="timestamps")
        for row_chunk in split_into_chunks(rows, AT_ONCE):
            await asyncio.gather(*(_add_backlog(engine, extensions, row, times_ms, request) for row in row_chunk))
    asked_groups = _parse_list(request, "groups", str, items_are="names")
    visible_groups = [name for name in asked_groups if request.sees_group(name)]
    return {
        "rows": rows,
        "reads_all_topics": request.allows(Permission.READ_TOPIC, "*"),
        "visible_groups": visible_groups,
        "missing_groups": sorted(set(visible_groups) - set(names)),
    }


async def _add_backlog(
    engine: Engine, extensions: ReportExtensions, row: ProgressRow, times_ms: Collection[int], request: ReportRequest
) -> None:
    """Add `has_held_tasks` and `internal_topics` to the row of a stream application, and any `backlog` in them.

    The rows of other groups stay as they are.
    """
    if row["kind"] != "consumer":
        return
    description = await load_description(engine, row["group"])
    if description is None:
        return
    application = extensions.parse_application(engine, row["group"], description)
    row["has_held_tasks"] = bool(await load_held_tasks(engine, row["group"]))
    row["internal_topics"] = sorted(filter(request.sees_topic, application.internal_topics))
    backlog = await application.load_backlog(row["topic"], times_ms, is_running=row["members"] > 0)
    if backlog is not None:
        backlog["topics"] = list(filter(request.sees_topic, backlog["topics"]))
        row["backlog"] = backlog


def _parse_list[T](request: ReportRequest, name: str, item_type: type[T], *, items_are: str) -> list[T]:
    """Parse an option that is a JSON list. Raises `UsageError` unless it has up to `RECORDS_MAX` items of this type."""
    error = UsageError(f"the option {name} is a list of up to {RECORDS_MAX} {items_are}")
    try:
        items = orjson.loads(request.options.get(name, "[]"))
    except ValueError:
        raise error from None
    if not isinstance(items, list) or len(items) > RECORDS_MAX:
        raise error
    if not all(isinstance(item, item_type) for item in items):
        raise error
    return items


def _parse_records(option: str) -> list[NamedRecord]:
    """Parse the option `records`. Raises `UsageError` unless it is a list of up to `RECORDS_MAX` valid records."""
    error = UsageError(f"the option records is a list of up to {RECORDS_MAX} [topic, partition, offset, job id]")
    try:
        records = [NamedRecord(*fields) for fields in orjson.loads(option)]
    except ValueError, TypeError:
        raise error from None
    has_right_types = all([type(field) for field in record] == [str, int, int, str] for record in records)
    if not has_right_types or len(records) > RECORDS_MAX:
        raise error
    return records


async def _load_rows(
    engine: Engine,
    extensions: ReportExtensions,
    name: str,
    records_by_topic: Mapping[Topic, Sequence[NamedRecord]],
    request: ReportRequest,
) -> list[ProgressRow]:
    """Return the rows of one group: one for each of these topics that it reads."""
    group = await engine.groups.get(name)
    if group is None:
        return []
    if not isinstance(group, ShareGroup):
        return await _load_consumer_rows(engine, name, group, records_by_topic.keys(), request)
    rows = []
    for topic, records in records_by_topic.items():
        if topic.name in group.read_topics:
            row = await _load_share_row(engine, extensions, name, group, topic, records, request)
            rows.append(row)
    return rows


async def _load_consumer_rows(
    engine: Engine, name: str, group: Group, topics: Collection[Topic], request: ReportRequest
) -> list[ProgressRow]:
    """Return a row for each of these topics in which a group has committed, or of which a member has a partition.

    A row has all that shows whether the group is done with a record: its commits, also in retry topics, what it has
    finished after them (`done`), and the events that it has skipped (`ledgers`).
    """
    commits = await engine.offsets.fetch(name)
    read_topics = {partition.topic for partition in commits}
    read_topics |= {key.rpartition(":")[0] for key in find_partition_owners(group)}
    if read_topics.isdisjoint(topic.name for topic in topics):
        return []
    skipped_ends = await engine.renames.load_skipped_ends(name)
    ledgers = build_ledger_rows(commits, request)
    key_rows = build_key_rows(name, await load_reports(engine, name), request)
    rows: list[ProgressRow] = []
    for topic in topics:
        if topic.name not in read_topics:
            continue
        retry_topics = select_retry_topics_of(topic.name, name, engine.topics.all())
        readable_topics = {retry for retry in retry_topics if request.allows(Permission.READ_TOPIC, retry)}
        own_topics = {topic.name, *readable_topics}
        own_commits = {key: commit for key, commit in commits.items() if key.topic in own_topics}
        rows.append(
            {
                "group": name,
                "topic": topic.name,
                "kind": "consumer",
                "members": len(group.members),
                "is_paused": False,
                "takes_reruns": group.type == "consumer" and not await is_application_name(engine, name),
                "commits": [(*key, commit.offset) for key, commit in own_commits.items()],
                "done": await load_done_rows(engine.positions, name, own_commits),
                "waiting_keys": [row for row in key_rows if row["topic"] in own_topics],
                "skipped_ends": [(key.partition, end) for key, end in skipped_ends.items() if key.topic == topic.name],
                "has_hidden_retries": len(readable_topics) < len(retry_topics),
                "dead_letter_topic": None,
                "is_dead_letter_topic_missing": False,
                "records": [],
                "ledgers": [row for row in ledgers if row["topic"] == topic.name],
            }
        )
    return rows


def select_retry_topics_of(topic: str, group: str, names: Collection[str]) -> list[str]:
    """Return those of `names` in which records of a topic wait for their next attempt in a group."""
    stems = list_retry_stems(topic, group)
    return [name for name in names if name.rpartition(".retry-")[0] in stems]


async def _load_share_row(
    engine: Engine,
    extensions: ReportExtensions,
    name: str,
    group: ShareGroup,
    topic: Topic,
    records: Sequence[NamedRecord],
    request: ReportRequest,
) -> ProgressRow:
    """Return the row of a share group, with the state of each of these records."""
    now_ms = await engine.delayed.now_ms(topic)
    record_rows = await extensions.load_share_records(engine, name, topic, records, now_ms)
    dead_letter_topic = _find_dead_letter_topic(engine, name)
    if dead_letter_topic and not request.allows(Permission.READ_TOPIC, dead_letter_topic):
        dead_letter_topic = ""
    return {
        "group": name,
        "topic": topic.name,
        "kind": "queue" if name in (topic.name, queue_of(topic.name)) else "share",
        "members": len(group.members),
        "is_paused": engine.topics.configs.is_paused(name),
        "takes_reruns": False,
        "commits": [],
        "skipped_ends": [],
        "has_hidden_retries": False,
        "dead_letter_topic": dead_letter_topic,
        "is_dead_letter_topic_missing": bool(dead_letter_topic and engine.topics.get(dead_letter_topic) is None),
        "records": record_rows,
        "now_ms": now_ms,
    }


def _find_dead_letter_topic(engine: Engine, group: str) -> str | None:
    """Return the name of the topic for the dead letters of a share group, or None if it has none."""
    configs = engine.topics.configs.get_group_configs(group)
    if configured_name := configs.get(DLQ) or configs.get("errors.deadletterqueue.topic.name"):
        return configured_name
    # A service may lack the permission to store the configs of its queue.
    default_name = default_dlq_name(group)
    return default_name if engine.topics.get(default_name) else None

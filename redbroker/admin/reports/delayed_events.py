"""Reports about the events that wait for their time. A topic that has never got one costs no call to Redis."""

import base64
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, TypedDict

from redbroker.admin.reports.delayed_search import (
    PAGE_BYTES,
    RECORDS_AT_ONCE,
    DelayedMatches,
    parse_needles,
    search_delayed,
)
from redbroker.admin.reports.topics import require_topic
from redbroker.admin.reports.work import find_queue_of_topic
from redbroker.base.errors import KafkaError, UsageError
from redbroker.engine.log.log import gather_results
from redbroker.security.permissions import Permission
from redbroker.wire.partitioner import choose_partition

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic


class DelayedEventsRow(TypedDict):
    """The events that wait beside the log of a partition, or of a whole topic."""

    count: int
    overdue: int
    """Those of them whose time has come."""
    next_due_ms: int | None
    undecided: int
    """Further events that are kept back, because nothing shows whether their transaction has committed."""


class DelayedPage(TypedDict):
    """Some waiting events of a partition, the earliest first."""

    batches: list[str]
    """The batch of each, in base64."""
    next: str | None
    """The option `after` for the next page. None if this is the last."""


class DelayedEventRow(TypedDict):
    """One waiting event."""

    partition: int
    due_ms: int
    batch: str
    """The batch with its record, in base64."""


class DelayedList(TypedDict):
    """Some waiting events of a topic, the earliest first."""

    events: list[DelayedEventRow]
    next: str | None
    """The option `after` for the next page. None if this is the last."""


class _Place(NamedTuple):
    """Where an event stands in the list of its topic. An id is unique only within a partition."""

    due_ms: int
    partition: int
    id: str


def _sum_rows(rows: Sequence[DelayedEventsRow]) -> DelayedEventsRow:
    """Return one row for the rows of several partitions."""
    due_times_ms = [row["next_due_ms"] for row in rows if row["next_due_ms"] is not None]
    return {
        "count": sum(row["count"] for row in rows),
        "overdue": sum(row["overdue"] for row in rows),
        "next_due_ms": min(due_times_ms, default=None),
        "undecided": sum(row["undecided"] for row in rows),
    }


async def may_have_delayed_events(engine: Engine, topic: Topic) -> bool:
    """Return whether a topic has ever got a delayed event. What waits in the topic of a queue is a job."""
    return topic.has_delayed_events and await find_queue_of_topic(engine, topic.name) is None


async def summarize_partitions(engine: Engine, topic: Topic) -> list[DelayedEventsRow]:
    """Return a row for each partition of a topic."""
    if not await may_have_delayed_events(engine, topic):
        return [_sum_rows([]) for _ in range(topic.partitions)]
    return [
        {
            "count": waiting.count,
            "overdue": waiting.overdue_count,
            "next_due_ms": waiting.next_due_ms,
            "undecided": waiting.undecided_count,
        }
        for waiting in await engine.delayed_events.summarize(topic)
    ]


async def summarize_topics(engine: Engine) -> dict[str, DelayedEventsRow]:
    """Return a row for each topic that has ever got a delayed event, unless one of its masters fails."""
    topics = engine.topics.list_with_delayed_events()
    results = await gather_results(summarize_partitions(engine, topic) for topic in topics)
    return {
        topic.name: _sum_rows(rows)
        for topic, rows in zip(topics, results, strict=True)
        if not isinstance(rows, KafkaError)
    }


async def load_delayed_events(engine: Engine, request: ReportRequest) -> list[DelayedEventsRow]:
    """Return a row for each partition of the requested topic."""
    await engine.topics.reload()  # its first delayed event may be newer than the cached topic
    return await summarize_partitions(engine, await require_topic(engine, request))


async def load_delayed_page(engine: Engine, request: ReportRequest) -> DelayedPage:
    """Return the waiting events of the option `partition`, from the first one or from the option `after`."""
    topic = await require_topic(engine, request)
    partition = request.options.get("partition", "")
    after = re.fullmatch(r"([0-9]{1,15}):(.*)", request.options.get("after") or "0:")
    if after is None or not re.fullmatch(r"[0-9]{1,9}", partition) or int(partition) >= topic.partitions:
        raise UsageError("the option partition must be one of the topic, and after must be from an earlier page")
    if not await may_have_delayed_events(engine, topic):
        return {"batches": [], "next": None}
    waiting = await engine.delayed.list_waiting_after(topic, int(partition), int(after[1]), after[2], RECORDS_AT_ONCE)
    if not waiting:
        return {"batches": [], "next": None}
    batches = await engine.delayed.load_batches(topic, int(partition), [id for _, id in waiting], PAGE_BYTES)
    due_ms, last_id = waiting[len(batches) - 1]
    return {"batches": [base64.b64encode(batch).decode() for batch in batches if batch], "next": f"{due_ms}:{last_id}"}


async def load_delayed_list(engine: Engine, request: ReportRequest) -> DelayedList:
    """Return up to the option `limit` waiting events of all partitions, from the option `after` on."""
    await engine.topics.reload()  # its first delayed event may be newer than the cached topic
    topic = await require_topic(engine, request)
    after = re.fullmatch(r"([0-9]{1,15}):([0-9]{1,9}):(.*)", request.options.get("after") or "0:0:")
    limit_digits = request.options.get("limit", "")
    if after is None:
        raise UsageError("This is no cursor of a list of delayed events; fix: begin with the first page.")
    if not re.fullmatch(r"[1-9][0-9]{0,8}", limit_digits):
        raise UsageError("the option limit must be a positive number")
    if not await may_have_delayed_events(engine, topic):
        return {"events": [], "next": None}
    limit = min(int(limit_digits), RECORDS_AT_ONCE)
    # One more than the limit shows whether a page follows.
    earliest = await _list_earliest(engine, topic, _Place(int(after[1]), int(after[2]), after[3]), limit + 1)
    events: list[DelayedEventRow] = []
    page_bytes = 0
    for index, (due_ms, partition, id) in enumerate(earliest):
        if index == limit or page_bytes >= PAGE_BYTES:
            return {"events": events, "next": ":".join(map(str, earliest[index - 1]))}
        [batch] = await engine.delayed.load_batches(topic, partition, [id], PAGE_BYTES)
        page_bytes += len(batch)
        if batch:  # otherwise it has just moved to the log
            events.append({"partition": partition, "due_ms": due_ms, "batch": base64.b64encode(batch).decode()})
    return {"events": events, "next": None}


async def _list_earliest(engine: Engine, topic: Topic, after: _Place, count: int) -> list[_Place]:
    """Return the places of the first `count` waiting events that follow `after`."""
    earliest: list[_Place] = []
    for partition in range(topic.partitions):
        # The events with the time of `after` were listed in the partitions before its own, and not in those behind it.
        from_ms = after.due_ms + 1 if partition < after.partition else after.due_ms
        after_id = after.id if partition == after.partition else ""
        waiting = await engine.delayed.list_waiting_after(topic, partition, from_ms, after_id, count)
        earliest += [_Place(due_ms, partition, id) for due_ms, id in waiting]
        earliest = sorted(earliest)[:count]
    return earliest


async def search_delayed_events(engine: Engine, request: ReportRequest) -> DelayedMatches:
    """Return the waiting events that contain one of the option `needles`, in the topics that the reader may read.

    The search has limits, so it begins in the partitions of the option `keys`. Both options are bytes in hex, with
    commas between them.
    """
    needles = parse_needles(request.options.get("needles", ""))
    keys = parse_needles(request.options["keys"]) if "keys" in request.options else []
    await engine.topics.reload()
    topics = []
    for topic in engine.topics.list_with_delayed_events():
        is_readable = request.allows(Permission.READ_TOPIC, topic.name)
        if is_readable and await may_have_delayed_events(engine, topic):
            topics.append(topic)
    key_partitions = {(topic.name, choose_partition(key, topic.partitions)) for topic in topics for key in keys}
    return await search_delayed(engine, topics, needles, first=key_partitions)

"""Lists the events of a topic that wait for their time."""

import base64
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.lookups import find_topic
from redbroker.admin.records.payload import Payload
from redbroker.admin.reports import catalog
from redbroker.engine.log.log import StoredBatch

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.wire.records import Record


class DelayedEvent(NamedTuple):
    """An event that is added to its partition at `due_ms`."""

    partition: int
    due_ms: int
    record: Record


class EventPage(NamedTuple):
    """Some delayed events, the earliest first. `next` is the `after` of the next page, or None on the last."""

    events: list[DelayedEvent]
    next: str | None


async def list_delayed_events(cluster: Cluster, name: str, *, limit: int, after: str = "") -> EventPage:
    """Return up to `limit` delayed events of a topic, or fewer if they are large."""
    await find_topic(cluster, name)
    page = await cluster.load_report(catalog.TOPIC_DELAYED_LIST, name, limit=str(limit), after=after)
    events = [
        DelayedEvent(row["partition"], row["due_ms"], record)
        for row in page["events"]
        for record in decode_delayed_batch(cluster, row["batch"])
    ]
    return EventPage(events, page["next"])


def decode_delayed_batch(cluster: Cluster, batch: str) -> list[Record]:
    """Return the delayed jobs or events in a batch, which a report has in base64."""
    stored = StoredBatch(base64.b64decode(batch), base_offset=0, next_offset=1, leader_epoch=-1)
    return list(Payload.decompress(stored, cluster.decompressed_bytes_max).decode_all())

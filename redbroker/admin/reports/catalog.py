"""The name and the type of each report. Pass one of these constants to `Cluster.load_report`.

A report whose name begins with `topic.`, `group.` or `transaction.` is about the one that the caller names.
The types are imported only for the type checker, so this module does not load the code of reports. Those of queues
are in their feature.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.declarations import DeclarationsReport
    from redbroker.admin.reports.delayed_events import DelayedEventsRow, DelayedList, DelayedPage
    from redbroker.admin.reports.delayed_search import DelayedMatches
    from redbroker.admin.reports.done import DoneRow
    from redbroker.admin.reports.groups import GroupOffsets, GroupSnapshot
    from redbroker.admin.reports.key_requests import Readiness, RequestProgress, RequestRow
    from redbroker.admin.reports.lag import LagRow
    from redbroker.admin.reports.memory import MemoryReport
    from redbroker.admin.reports.progress import Progress
    from redbroker.admin.reports.reruns import RerunTopics
    from redbroker.admin.reports.retention import OverdueLettersRow
    from redbroker.admin.reports.services import ServiceMap
    from redbroker.admin.reports.skipped import LedgerRow
    from redbroker.admin.reports.topics import (
        BoundsErrorRow,
        BoundsRow,
        PartitionState,
        TopicConfigs,
        TopicReader,
    )
    from redbroker.admin.reports.transactions import AbortableTransaction, TransactionRow, TransactionSnapshot
    from redbroker.admin.reports.unhandled import UnhandledRow
    from redbroker.admin.reports.work import WorkRow
    from redbroker.engine.groups.renames import Rename


@dataclass(frozen=True)
class Report[Result]:
    """A report that a caller can ask for. `Result` is the type of its JSON value."""

    name: str
    """The name in the request to a worker."""


TOPIC_APPLICATIONS: Report[list[TopicReader]] = Report("topic.applications")
TOPIC_BOUNDS: Report[list[BoundsRow | BoundsErrorRow]] = Report("topic.bounds")
TOPIC_BUCKET_BYTES: Report[list[int] | None] = Report("topic.bucket_bytes")
"""The bytes of each partition in the bucket, or None if the topic is not tiered."""
TOPIC_CONFIGS: Report[TopicConfigs] = Report("topic.configs")
TOPIC_COUNTS: Report[list[int]] = Report("topic.counts")
"""The number of records in each of the requested ranges."""
TOPIC_DELAYED_EVENTS: Report[list[DelayedEventsRow]] = Report("topic.delayed_events")
TOPIC_DELAYED_LIST: Report[DelayedList] = Report("topic.delayed_list")
"""The next delayed events of all partitions. It needs the option `limit`, and takes `after`."""
TOPIC_DELAYED_PAGE: Report[DelayedPage] = Report("topic.delayed_page")
"""The next delayed events of a partition. It needs the option `partition`, and takes `after`."""
TOPIC_ERASED_MS: Report[int] = Report("topic.erased_ms")
"""When a key was last erased from the topic, or 0."""
TOPIC_LOCAL_STARTS: Report[list[int]] = Report("topic.local_starts")
"""For each partition, the offset before which only the bucket has its records."""
TOPIC_MARKS: Report[list[list[str]]] = Report("topic.marks")
"""For each partition, the offsets of the closed and of the dismissed dead letters, in the format of `OffsetRanges`."""
TOPIC_OVERDUE_LETTERS: Report[list[OverdueLettersRow]] = Report("topic.overdue_letters")
"""The dead letters from this topic that only stay because they are open."""
TOPIC_PARTITIONS: Report[list[PartitionState]] = Report("topic.partitions")
TOPIC_READERS: Report[DeclarationsReport | None] = Report("topic.readers")
"""`DECLARATIONS` for one topic. It is None, and cheap, if no app has declared that it reads the topic."""
TOPIC_RESENT: Report[list[str]] = Report("topic.resent")
"""The offsets of the closed dead letters of each partition."""
TOPIC_STARTS_BY_SIZE: Report[list[int]] = Report("topic.starts_by_size")
"""For each partition, the first offset that would stay with the option `bytes` as retention.bytes."""
TOPIC_THINNED: Report[list[tuple[int, int, int]]] = Report("topic.thinned")
"""Each partition that retention has thinned, with the fields of `Thinned`."""
TOPIC_UNHANDLED: Report[list[UnhandledRow]] = Report("topic.unhandled")
"""The groups of handlers and the stream applications that are behind in the topic."""
TOPIC_WORK: Report[list[WorkRow]] = Report("topic.work")
"""With the option `all_readers`, it also has ordinary groups, and the dead letters of handlers. The option `groups`
limits the former to these: names that are quoted as in a URL, with spaces between them."""
ALL_TOPICS_DELAYED_EVENTS: Report[DelayedMatches] = Report("topics.delayed_events")
"""The delayed events that contain one of the option `needles`."""
ALL_QUEUES_DELAYED: Report[DelayedMatches] = Report("queues.delayed")
"""The jobs beside the log that contain one of the option `needles`. A trace reads it, and the feature builds it."""

# Where the type of these allows None, it means that the group does not exist.
GROUP_DEAD_LETTERS: Report[list[DeadLetterRow]] = Report("group.dead_letters")
GROUP_DONE: Report[list[DoneRow]] = Report("group.done")
"""The records that are done after the committed offsets."""
GROUP_GIVEN_UP: Report[list[str]] = Report("group.given_up")
"""The waiting records that operators have given up. It needs the option `member`."""
GROUP_IS_APPLICATION: Report[bool] = Report("group.is_application")
GROUP_HIDDEN_RETRIES: Report[dict[str, int]] = Report("group.hidden_retries")
"""The number of waiting records in each retry topic that the reader may not read. It needs the option `topic`."""
GROUP_KEY_PROGRESS: Report[RequestProgress] = Report("group.key_progress")
"""What has become of a request about waiting keys. It needs the option `id`."""
GROUP_KEY_READINESS: Report[Readiness] = Report("group.key_readiness")
GROUP_KEY_REQUESTS: Report[list[RequestRow]] = Report("group.key_requests")
"""What operators have requested for waiting keys. It needs the option `member`."""
GROUP_LAG: Report[list[LagRow] | None] = Report("group.lag")
GROUP_NAMESAKES: Report[list[str]] = Report("group.namesakes")
"""The other groups of one handler. It needs the options `topic`, `service` and `handler`."""
GROUP_OFFSETS: Report[GroupOffsets | None] = Report("group.offsets")
GROUP_REQUIRE_EMPTY: Report[None] = Report("group.require_empty")
"""Only a check: loading it raises NON_EMPTY_GROUP if the group has members."""
GROUP_RERUN_TOPICS: Report[RerunTopics] = Report("group.rerun_topics")
"""The topics through which a record reaches only this group. It needs the option `topic`."""
GROUP_SKIPPED: Report[list[LedgerRow]] = Report("group.skipped")
"""The events for whose types the group had no handler."""
GROUP_SNAPSHOT: Report[GroupSnapshot | None] = Report("group.snapshot")
GROUP_STREAM_TOPICS: Report[list[str]] = Report("group.stream_topics")
"""The topics that a running stream application with this name reads."""
ALL_GROUPS_LAG: Report[list[LagRow]] = Report("groups.lag")
ALL_GROUPS_PROGRESS: Report[Progress] = Report("groups.progress")
"""How far the groups have come with the records in the option `records`."""
ALL_GROUPS_RENAMES: Report[list[Rename]] = Report("groups.renames")


ALL_SERVICES: Report[ServiceMap] = Report("services")
"""Who writes and reads which topics, and what waits."""

DECLARATIONS: Report[DeclarationsReport] = Report("declarations")
"""The types that the senders and groups of some topics have. The option `topics` has names with commas between them."""

MEMORY: Report[MemoryReport] = Report("memory")
PERMISSION: Report[None] = Report("permission")
"""Only a check, and only of workers. It takes the options `permission` and `or_on_cluster`: names of a `Permission`."""

TRANSACTION_ABORTABLE: Report[AbortableTransaction] = Report("transaction.abortable")
TRANSACTION_SNAPSHOT: Report[TransactionSnapshot] = Report("transaction.snapshot")
ALL_TRANSACTIONS: Report[list[TransactionRow]] = Report("transactions.rows")

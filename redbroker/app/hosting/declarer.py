"""Stores what a running app sends and reads, in the background. A failure is harmless, and silent."""

import asyncio
import contextlib
import time
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

import pydantic.dataclasses  # noqa: F401 - `encode_shape` would import it while handlers run

from redbroker.app.declarations.listing import Declaration, iterate_declarations, list_members
from redbroker.app.shapes.shape import Shape, encode_shape
from redbroker.app.values.tag_fields import find_literal_fields
from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.reports.declarations import (
    SENT_TOPICS_MAX,
    SHAPES_AT_ONCE,
    Entry,
    EntryPart,
    Manifest,
    build_manifest,
    compute_hash,
)
from redbroker.engine.reports.service_reporter import LAST_REPORT_S, ServiceReporter
from redbroker.engine.reports.service_reports import PENDING, Flow

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.declarations.parts import Part
    from redbroker.client.connection import Connection

RETRY_S = 30.0
REFRESH_MIN_S = 300.0
REFRESH_MAX_S = 3_600.0
"""A refresh shows which version has run last if a process is killed, and restores what Redis has lost."""
PROMPT_REPLIES_MAX = 8
"""Each newly read type of reply makes a new manifest. The cluster keeps few, so further ones wait for a refresh."""


class Declarer:
    """Stores the manifest of one run of an app, and the topics that it has sent to. It has no timer of its own.

    groups   those in which this process reads. Another process of the same app may run other handlers and queues
    """

    def __init__(
        self,
        declared: Declarations,
        connection: Connection,
        reporter: ServiceReporter,
        service: str,
        groups: Collection[str],
    ) -> None:
        self._declared = declared
        self._connection = connection
        self._reporter = reporter
        self._service = service
        self._groups = groups
        self._manifest: Manifest | None = None
        self._shapes: dict[str, bytes] = {}
        self._described_counts = (0, 0)
        self._described_reply_count = 0
        self._manifest_count = 0
        self._flows: set[Flow] = set()
        self._began_s = time.monotonic()
        self._refresh_at_s = 0.0
        self._next_try_s = 0.0
        self._has_new_sent_topics = False
        self._stored_version = PENDING

    @property
    def version(self) -> str:
        """The version of the manifest, for the report of the process."""
        return PENDING if self._manifest is None else self._manifest.version

    def store_if_due(self, flows: Collection[Flow] = ()) -> None:
        """Begin to store in the background which topics and types the app uses, if that has changed or is old.

        `flows` are the topics that it has read and written so far. An attempt that fails is repeated by a later call,
        after `RETRY_S` at the earliest.
        """
        self._add_flows(flows)
        now_s = time.monotonic()
        has_grown = self._count_declared() != self._described_counts
        has_grown |= self._has_new_replies() and self._manifest_count <= PROMPT_REPLIES_MAX
        is_due = self._has_new_sent_topics or has_grown or now_s >= self._refresh_at_s
        if is_due and now_s >= self._next_try_s:
            self._next_try_s = now_s + RETRY_S
            self._connection._bookkeeping.add(self._declare, key=self)

    async def stop(self, flows: Collection[Flow]) -> None:
        """Store that this version has run until now, and what it has sent last, within `LAST_REPORT_S`."""
        self._add_flows(flows)
        if self._stored_version != PENDING:
            with contextlib.suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(LAST_REPORT_S):
                    await self._store(self._list_sent_topics())

    def _add_flows(self, flows: Collection[Flow]) -> None:
        """Remember which topics the app has read and written, and whether it has sent to a new one."""
        if not self._flows.issuperset(flows):
            sent_topics = self._list_sent_topics()
            self._flows.update(flows)
            self._has_new_sent_topics |= self._list_sent_topics() != sent_topics

    def _count_declared(self) -> tuple[int, int]:
        """Return how many topics and job functions the app has. A running app can add some."""
        queues = list(self._declared.queues.values())
        return len(self._declared.topics), sum(len(queue._job_functions) for queue in queues)

    def _count_replies(self) -> int:
        """Return with how many types the app has read replies and results."""
        return sum(len(queue._reply_types) for queue in list(self._declared.queues.values()))

    def _has_new_replies(self) -> bool:
        return self._count_replies() != self._described_reply_count

    def _list_sent_topics(self) -> list[str]:
        """Return the topics and queues that it has sent to, the declared ones first, without those for failed work."""
        declared = self._declared
        queues = list(declared.queues.items())
        queue_names = {topic: name for name, queue in queues for topic in queue.options.topics}
        # A flow without a group is a write. The topics of a queue count under its name.
        topics = {queue_names.get(flow.topic, flow.topic) for flow in self._flows if not flow.group}
        topics |= {name for name, queue in queues if queue._reply_types}
        for subscription in declared.subscriptions:
            topics -= {*subscription.dead_letter_topics, *subscription.retry_topics}
        topics -= {queue.options.dlq for _, queue in queues}
        return sorted(topics, key=lambda topic: (topic not in declared.topics, topic))[:SENT_TOPICS_MAX]

    async def _declare(self) -> None:
        """Store the app's types. The next refresh is due later the longer the app has run. Raises KafkaError."""
        sent_topics = self._list_sent_topics()
        await self._store(sent_topics)
        now_s = time.monotonic()
        self._refresh_at_s = now_s + min(max(now_s - self._began_s, REFRESH_MIN_S), REFRESH_MAX_S)
        self._next_try_s = 0.0  # only a failure delays the next attempt
        self._has_new_sent_topics = self._list_sent_topics() != sent_topics  # during the requests above
        if self._stored_version != self.version:
            self._stored_version = self.version
            await self._reporter.report_start()  # its `version` shows that this manifest is in use

    async def _store(self, sent_topics: Sequence[str]) -> None:
        """Store the app's manifest, and then the shapes (the schemas of its types) that the cluster lacks.

        The manifest lists what the app sends and reads, and has only the hashes of the shapes. Raises KafkaError.
        """
        if self._manifest is None or self._count_declared() != self._described_counts or self._has_new_replies():
            self._manifest = await self._build_manifest()
        manifest = self._manifest
        engine = self._connection.engine
        missing_hashes = await engine.store_declarations(manifest, sent_topics, ())
        missing_shapes = [self._shapes[name] for name in missing_hashes if name in self._shapes]
        for shapes in split_into_chunks(missing_shapes, SHAPES_AT_ONCE):
            await engine.store_declarations(manifest, (), shapes)

    async def _build_manifest(self) -> Manifest:
        """Return the list of all that the app may send, and of what this process reads. Keep their types' shapes."""
        counts = self._count_declared()
        reply_count = self._count_replies()
        await self._inspect_event_types()
        entries = []
        for declaration in iterate_declarations(self._declared):
            if declaration.role == "send" or declaration.group in self._groups:
                entries.append(self._build_entry(declaration))
            await asyncio.sleep(0)  # describing many types would block the event loop
        self._described_counts = counts
        self._described_reply_count = reply_count
        self._manifest_count += 1
        return build_manifest(self._service, entries)

    async def _inspect_event_types(self) -> None:
        """Fill the cache of `find_literal_fields` in short steps. The tags of a topic need it for all its types."""
        for topic in list(self._declared.topics.values()):
            for member in list_members(topic):
                with contextlib.suppress(Exception):  # the declaration of such a type has the reason
                    find_literal_fields(member)
                await asyncio.sleep(0)

    def _keep_shape(self, shape: Shape | None) -> str:
        """Keep a shape in its encoded form, and return its hash. Empty for None."""
        if shape is None:
            return ""
        data = encode_shape(shape)
        self._shapes[compute_hash(data)] = data
        return compute_hash(data)

    def _build_entry(self, declaration: Declaration) -> Entry:
        """Return the stored form of a declaration, and keep its shapes."""
        return Entry(
            role=declaration.role,
            topic=declaration.topic,
            group=declaration.group,
            name=declaration.name,
            shape=self._keep_shape(declaration.shape),
            reason=declaration.reason,
            tag_field=declaration.tag_field,
            tags=declaration.tags,
            is_queue=declaration.is_queue,
            evidence=declaration.evidence,
            inbox_ms=declaration.inbox_ms,
            parts=tuple(map(self._build_part, declaration.parts)),
        )

    def _build_part(self, part: Part) -> EntryPart:
        return EntryPart(part.kind, part.name, self._keep_shape(part.shape), part.names, part.address)

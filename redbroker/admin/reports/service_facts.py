"""Loads what the map of services is built from: topics, groups with their living members, and reports of processes."""

import contextlib
from collections.abc import Callable, Container, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.admin.applications import load_descriptions
from redbroker.admin.reports import waiting_keys
from redbroker.admin.reports.delayed_events import DelayedEventsRow, summarize_topics
from redbroker.admin.reports.dismissals import load_dismissals
from redbroker.admin.reports.expiring import Expiring, Held, find_kept_topics, load_expiring, load_held
from redbroker.admin.reports.lag import LagRow, index_own_lags
from redbroker.admin.reports.last_services import find_last_services
from redbroker.admin.reports.outages import OutageRow, load_outage_rows
from redbroker.admin.reports.skipped import Skips, load_skips
from redbroker.base.client_names import name_kafka_client
from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.deleted_unread import MissedRecords
from redbroker.engine.groups.group_types import is_subscribed
from redbroker.engine.groups.lag_types import Lag
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.log import gather_results
from redbroker.engine.metadata.configs import queue_of
from redbroker.engine.reports.key_reports import KeyReport
from redbroker.engine.reports.service_reports import SeenReport, load_reports
from redbroker.engine.rules.assigned_group import AssignedGroup
from redbroker.engine.rules.later_group import LaterGroup
from redbroker.engine.rules.reconciliation import Member, get_label
from redbroker.engine.rules.reservation import is_placeholder

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.rules.group import Group

GROUPS_AT_ONCE = 50
RECENT_MS = 600_000
"""For so long, a service that has stopped stays on the map although nothing waits for it."""


class LivingMember(NamedTuple):
    """A member whose session has not ended, and the topics that it subscribes to."""

    id: str
    service: str
    kind: Literal["sdk", "kafka"]
    process: str
    topics: frozenset[str]


class GroupFacts(NamedTuple):
    """A group or a queue.

    lags            by topic, without the topics whose work has moved to another group
    last_services   the service that has last joined for each topic, as far as the group has stored it
    internal        the topics that only this stream application uses
    kept_topics     those whose default retention keeps what the group has not handled
    type            that of the group, or "application" for a stream application of the SDK
    is_abandoned    its last member has fallen silent instead of leaving
    epoch           it is 0 if the group has never had a member, as with consumers that use `assign()`
    """

    lags: Mapping[str, LagRow]
    members: Sequence[LivingMember] = ()
    last_services: Mapping[str, str] = {}
    outages: Sequence[OutageRow] = ()
    internal: frozenset[str] = frozenset()
    expiring: Mapping[str, Expiring] = {}
    kept_topics: frozenset[str] = frozenset()
    held: Mapping[str, Held] = {}
    is_paused: bool = False
    key_reports: Mapping[str, KeyReport] = {}
    skips: Sequence[Skips] = ()
    epoch: int = 0
    type: str = "consumer"
    is_abandoned: bool = False
    last_commit_ms: int = -1


class ServiceFacts(NamedTuple):
    """What is known at `now_ms`, by the clock of Redis.

    queues       the dead-letter topic of each queue
    priorities   the queue of each topic such as `mails.high`
    processes    the reports of the last `RECENT_MS`, the newest first
    remembered   the last reports of services that can have left work, the newest first
    runs         all stored reports of processes that have a `Run`, the newest first
    is_complete  False if Redis has not returned the facts, or if they are old
    """

    now_ms: int
    topics: frozenset[str]
    groups: Mapping[str, GroupFacts]
    queues: Mapping[str, str] = {}
    priorities: Mapping[str, str] = {}
    processes: Sequence[SeenReport] = ()
    remembered: Sequence[SeenReport] = ()
    runs: Sequence[SeenReport] = ()
    unreadable_groups: Sequence[str] = ()
    deleted_unread: Sequence[MissedRecords] = ()
    dismissals: Mapping[str, Sequence[str]] = {}
    is_complete: bool = True
    delayed_events: Mapping[str, DelayedEventsRow] = {}
    """By topic, as far as it has ever got one, and Redis has replied."""

    def is_running(self, seen: SeenReport) -> bool:
        """Return whether the process of a report still runs."""
        return seen.is_running(self.now_ms)

    def list_reports(self) -> list[SeenReport]:
        """Return all reports, the newest first. A remembered one counts as stopped: it is only a copy."""
        copies = [seen._replace(report=seen.report._replace(has_stopped=True)) for seen in self.remembered]
        return sorted([*self.processes, *copies], key=lambda seen: -seen.time_ms)

    def select(self, sees_topic: Callable[[str], bool], sees_group: Callable[[str], bool]) -> ServiceFacts:
        """Return the facts with only these topics and groups. The reports still name others."""
        topics = frozenset(filter(sees_topic, self.topics))
        groups = {}
        for name, group in self.groups.items():
            if sees_group(name):
                lags = {topic: row for topic, row in group.lags.items() if topic in topics}
                groups[name] = group._replace(lags=lags)
        return self._replace(
            topics=topics,
            groups=groups,
            queues={name: dead_letter_topic for name, dead_letter_topic in self.queues.items() if name in groups},
            runs=[seen if all(map(sees_group, seen.report.groups)) else _hide_error(seen) for seen in self.runs],
            deleted_unread=[
                row for row in self.deleted_unread if row.topic in topics and (not row.group or sees_group(row.group))
            ],
            unreadable_groups=list(filter(sees_group, self.unreadable_groups)),
            delayed_events={topic: row for topic, row in self.delayed_events.items() if topic in topics},
        )

    def drop_unrelated_reports(self) -> ServiceFacts:
        """Return the facts with only the reports of processes that use one of their topics, with one of their groups.

        The name of a service is not enough: two teams can choose the same one.
        """

        def is_related(seen: SeenReport) -> bool:
            flows = [flow for flow in seen.report.rates if flow.topic in self.topics]
            return any(not flow.has_group or flow.group in self.groups for flow in flows)

        return self._replace(
            processes=list(filter(is_related, self.processes)),
            remembered=list(filter(is_related, self.remembered)),
            runs=list(filter(is_related, self.runs)),
        )


NO_FACTS = ServiceFacts(now_ms=0, topics=frozenset(), groups={}, is_complete=False)


def _hide_error(seen: SeenReport) -> SeenReport:
    run = seen.report.run and seen.report.run._replace(error="")
    return seen._replace(report=seen.report._replace(run=run))


async def load_service_facts(
    engine: Engine, extensions: ReportExtensions, group_lags: Mapping[str, GroupLag | KafkaError] | None = None
) -> ServiceFacts:
    """Load the facts for all readers. Pass `group_lags` if you have just read them. Raises KafkaError."""
    if group_lags is None:
        await engine.topics.reload()
        names = [group.name for group in await engine.groups.list()]
        group_lags = dict(zip(names, await engine.lags.read(names), strict=True))
    now_ms = await engine.activity.cluster_now_ms()
    processes = await load_reports(engine.activity, "processes")
    remembered = await load_reports(engine.activity, "services")
    internal_topics = await _load_internal_topics(engine, extensions)
    running = {(seen.report.service, seen.report.process) for seen in processes if seen.is_running(now_ms)}

    topics = frozenset(engine.topics.all())
    groups = {}
    unreadable_groups = [name for name, lag in group_lags.items() if isinstance(lag, KafkaError)]
    existing = [(name, lag) for name, lag in group_lags.items() if not isinstance(lag, KafkaError) and lag.group]
    for chunk in split_into_chunks(existing, GROUPS_AT_ONCE):
        results = await gather_results(_load_group(engine, name, lag, now_ms, running) for name, lag in chunk)
        for (name, _), result in zip(chunk, results, strict=True):
            if isinstance(result, KafkaError):
                unreadable_groups.append(name)
            elif name in internal_topics:
                internal = result.internal | internal_topics[name]
                groups[name] = result._replace(internal=internal, type="application")
            else:
                groups[name] = result

    configs = engine.topics.configs
    share_groups = [name for name, lag in existing if lag.group and lag.group.type == "share"]
    queues = {name: configs.get_dead_letter_topic(name) for name in share_groups if name in topics}
    priorities = {}
    for topic in topics - queues.keys():
        queue = queue_of(topic)
        if queue in queues and configs.is_priority_topic(topic, queue):
            priorities[topic] = queue
    return ServiceFacts(
        now_ms=now_ms,
        topics=topics,
        groups=groups,
        queues=queues,
        priorities=priorities,
        processes=[seen for seen in processes if now_ms - seen.time_ms <= RECENT_MS],
        remembered=remembered,
        runs=[seen for seen in processes if seen.report.run],
        unreadable_groups=unreadable_groups,
        deleted_unread=await engine.reading.deleted_unread.load(now_ms),
        dismissals=await load_dismissals(engine),
        delayed_events=await summarize_topics(engine),
    )


async def _load_internal_topics(engine: Engine, extensions: ReportExtensions) -> dict[str, set[str]]:
    """Return the internal topics of each stream application of the SDK."""
    topics_by_application = {}
    for name, description in (await load_descriptions(engine)).items():
        with contextlib.suppress(KafkaError):  # of a later version: its topics are not folded
            topics_by_application[name] = extensions.parse_application(engine, name, description).internal_topics
    return topics_by_application


async def _load_group(
    engine: Engine, name: str, group_lag: GroupLag, now_ms: int, running: Container[tuple[str, str]]
) -> GroupFacts:
    """Load one group. `running` has the service and the process of each fresh report."""
    group = group_lag.group
    assert group is not None
    lags = index_own_lags(name, group_lag)
    members = []
    outages = []
    if group.members:
        session_ends_ms = await _load_session_ends(engine, name)
        for member in group.members.values():
            # No process stands behind a placeholder of a rename, or a static member that has left for a while.
            if is_placeholder(member.id) or (isinstance(member, Member) and member.is_away):
                continue
            described = _describe_member(name, group, member, read_topics=list(lags))
            # A worker reports for a Kafka client, and names no process.
            has_report = (described.service, described.process if described.kind == "sdk" else "") in running
            if _is_alive(session_ends_ms.get(member.id.encode()), now_ms, has_report=has_report):
                members.append(described)
        outages = await load_outage_rows(engine, name, group)
    member_ids = {member.id for member in members}
    has_lag = any(row["lag"] for row in lags.values())
    is_streams_group = group.type == "streams" and not isinstance(group, LaterGroup)
    streams_group: Any = group
    commit_times_ms = [lag.committed.commit_ms for lag in group_lag.partitions.values() if isinstance(lag, Lag)]
    kept_topics = find_kept_topics(engine, group_lag)
    return GroupFacts(
        lags=lags,
        members=members,
        last_services=find_last_services(group),
        outages=outages,
        skips=await load_skips(engine, group_lag),
        expiring=await load_expiring(engine, group_lag, now_ms),
        kept_topics=kept_topics,
        held=await load_held(engine, group_lag, kept_topics),
        key_reports=await waiting_keys.load_lasting_reports(engine, name, group_lag, member_ids) if has_lag else {},
        internal=frozenset(streams_group.topology.internal_topics if is_streams_group else ()),
        is_paused=engine.topics.configs.is_paused(name),
        epoch=group.epoch,
        type=group.type,
        is_abandoned=not members and await _is_abandoned(engine, name, group),
        last_commit_ms=max(commit_times_ms, default=-1),
    )


async def _is_abandoned(engine: Engine, name: str, group: Group) -> bool:
    """Return whether the last member of a group without living members has ended without leaving it."""
    if group.members:  # no process has removed them yet
        sessions = [session for member_id, session in group.build_sessions().items() if not is_placeholder(member_id)]
        return not all(session.may_expire_after_stop for session in sessions)
    key = GroupKeys(engine.settings.key_prefix, name).head
    # The times are equal if the group became empty by the expiry of a session.
    abandoned_ms, empty_since_ms = await engine.storage.call(key, "HMGET", key, "abandoned", "since")
    return abandoned_ms is not None and abandoned_ms == empty_since_ms


async def _load_session_ends(engine: Engine, group: str) -> dict[bytes, float]:
    key = GroupKeys(engine.settings.key_prefix, group).beats
    reply = await engine.storage.call(key, "ZRANGE", key, 0, -1, "WITHSCORES")
    return {member_id: float(score) for member_id, score in zip(reply[::2], reply[1::2], strict=True)}


def _is_alive(session_end_ms: float | None, now_ms: int, *, has_report: bool) -> bool:
    """Return whether a member's session lasts, and if it was only renewed, whether its process reports.

    A process that begins to look after a group renews all its sessions, also those of a killed service. Until the next
    heartbeat, the end of such a session has a fraction (`expired_members.lua`).
    """
    if session_end_ms is None:
        return True
    return session_end_ms > now_ms and (session_end_ms.is_integer() or has_report)


def _describe_member(name: str, group: Group, member: Any, read_topics: Sequence[str]) -> LivingMember:
    """Return a member with its service: from its label if it is of the SDK, and else from its client id."""
    if isinstance(group, AssignedGroup):
        topics = frozenset(group.subscribed_names(member))
    else:
        topics = frozenset(topic for topic in read_topics if is_subscribed(group, topic))
    label = get_label(member)
    if label is not None:
        return LivingMember(member.id, label.service, "sdk", label.process, topics)
    service = name_kafka_client(member.client_id, fallback=name)
    return LivingMember(member.id, service, "kafka", member.client_host.removeprefix("/"), topics)

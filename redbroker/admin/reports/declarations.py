"""The report `declarations`: the types that count now for the senders and groups of some topics.

The versions that run count. If none runs, the one that has run last does.
"""

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple, NotRequired, TypedDict

from redbroker.admin.reports.service_facts import ServiceFacts, load_service_facts
from redbroker.base.types import BROADCAST
from redbroker.engine.reports.declarations import (
    REPLY_KINDS,
    Entry,
    EntryPart,
    PartKind,
    Role,
    SeenManifest,
    Send,
    load_manifests,
    load_sends,
    load_shapes,
)
from redbroker.engine.reports.service_reports import PENDING, SeenReport

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine

KAFKA_CLIENT = "it is a Kafka client, which declares no types"
NO_APP = "it uses a Producer or Consumer without an app"
NOT_YET = "it has not stored its types yet"
NOT_STORED = "its types are not stored: they are too large, or Redis has been full"
NEVER_DECLARED = "no app has declared its types: it is a Kafka client, or has not run"
NEVER_DECLARED_CODE = (
    "no app has declared its types: it is a Kafka client, has RedBroker 0.11.0 or older, or has not run"
)
"""The `reason` that stands for `NEVER_DECLARED` in a report. Never change it: processes of each release compare it."""
NO_TOPIC = "it does not declare the topic"
UNREADABLE = "the group cannot be read now"
HAS_SENT = "it has sent"


class PartRow(TypedDict):
    """A `Part` of a declaration. `shape` is for `decode_shape`: None if it has none, and empty if it is lost."""

    kind: PartKind
    name: str
    shape: str | None
    names: list[str]
    address: str
    is_inherited: bool


class DeclarationRow(TypedDict):
    """A `Declaration` of a version of a service. Each row with the role "send" is of a sender: see `evidence`."""

    role: Role
    topic: str
    group: str
    service: str
    version: str
    is_running: bool
    name: str
    shape: str | None
    """For `decode_shape`. If it is None, `reason` says why."""
    reason: str
    tag_field: str
    tags: list[str]
    is_queue: bool
    evidence: str
    inbox_ms: NotRequired[int]
    """A worker of 0.12.0 does not report it."""
    parts: NotRequired[list[PartRow]]
    """Missing or empty if a process of 0.12.0 has stored or reported the declaration."""


class UndeclaredRow(TypedDict):
    """A group or a sender that counts, and whose types are not known. `service` is empty if that is not, either."""

    role: Role
    topic: str
    group: str
    service: str
    reason: str
    """A sentence, or `NEVER_DECLARED_CODE`. Show it with `explain_undeclared`."""


class DeclarationsReport(TypedDict):
    """What counts now. `topics` are those of the request that exist, and that the reader may describe."""

    topics: list[str]
    declarations: list[DeclarationRow]
    idle_senders: list[DeclarationRow]
    """What the running versions could send that are no senders so far. These rows have no `evidence`."""
    undeclared: list[UndeclaredRow]
    sees_all_groups: bool
    """False if the reader may describe only some groups, whether or not others exist."""
    hidden_inbox_ms: NotRequired[int]
    """The shortest `inbox_ms` of the groups that read these topics, and that the reader may not describe, if any."""


class Version(NamedTuple):
    """The processes of a service that have the same manifest, or the same `reason` for having none."""

    service: str
    seen_ms: int
    is_running: bool
    stored: SeenManifest | None = None
    reason: str = ""
    entries_by_use: Mapping[tuple[str, str], list[Entry]] = MappingProxyType({})
    """The entries of `stored`, by their topic and group."""

    def list_entries(self, topic: str, group: str) -> list[Entry]:
        """Return what it reads from a topic in a group, or with an empty `group`, what it could send to it."""
        return self.entries_by_use.get((topic, group), [])


class Use(NamedTuple):
    """A version that counts as a reader of a topic, or with an empty `group`, as its sender."""

    topic: str
    group: str
    version: Version


def explain_undeclared(row: UndeclaredRow) -> str:
    """Return why the types of a group or a sender are not known, in words for people."""
    return NEVER_DECLARED if row["reason"] == NEVER_DECLARED_CODE else row["reason"]


async def load_declarations(engine: Engine, extensions: ReportExtensions, request: ReportRequest) -> DeclarationsReport:
    """Build the report for the option `topics`: names with commas between them. Raises KafkaError.

    It lists the event types of those versions of services that run, or else have run last. A `Use` with an empty group
    is one of a sender.
    """
    all_facts = await load_service_facts(engine, extensions)
    facts = all_facts.select(request.sees_topic, request.sees_group)
    topics = sorted(facts.topics.intersection(request.options.get("topics", "").split(",")))
    manifests = await load_manifests(engine.activity)
    versions = Versions(facts, manifests, await load_sends(engine.activity))
    all_versions = Versions(all_facts, manifests, sends=())
    groups_by_topic = all_versions.find_possible_groups()
    former_names = {(rename["old"], rename["topic"]) for rename in await engine.load_renames()}
    uses: list[Use] = []
    hidden_uses: list[Use] = []
    idle_uses: list[Use] = []
    for name in topics:
        topic = engine.topics.get(name)
        created_ms = topic.created_ms if topic else facts.now_ms
        topic_uses = [Use(name, "", version) for version in versions.list_senders(name, created_ms)]
        for group in sorted(groups_by_topic.get(name, ())):
            is_renamed = (group, name) in former_names
            if group in facts.groups:
                topic_uses += versions.list_reads(name, group, created_ms, is_renamed=is_renamed)
            else:
                hidden_uses += all_versions.list_reads(name, group, created_ms, is_renamed=is_renamed)
        topic_uses += [Use(name, BROADCAST, version) for version in versions.list_running_readers(name, BROADCAST)]
        topic_uses += [Use(name, group, Version("", 0, False, reason=UNREADABLE)) for group in facts.unreadable_groups]
        idle_uses += [Use(name, "", version) for version in versions.list_idle_senders(name, topic_uses)]
        uses += topic_uses
    idle_rows = await _load_rows(engine, idle_uses)
    for row in idle_rows:
        row["evidence"] = ""
    rows = await _load_rows(engine, uses)
    await _inherit_replies(engine, rows, manifests)
    report: DeclarationsReport = {
        "topics": topics,
        "declarations": rows,
        "idle_senders": idle_rows,
        "undeclared": _list_undeclared(uses),
        "sees_all_groups": request.sees_group("*") and len(facts.groups) == len(all_facts.groups),
    }
    if hidden_keeps_ms := [entry.inbox_ms for _, _, entry in _iterate_entries(hidden_uses) if entry.inbox_ms]:
        report["hidden_inbox_ms"] = min(hidden_keeps_ms)
    return report


class Versions:
    """Decides which versions of which services count for a topic. It does no I/O."""

    def __init__(self, facts: ServiceFacts, manifests: Sequence[SeenManifest], sends: Sequence[Send]) -> None:
        self._facts = facts
        self._sends = sends
        self._reports = facts.list_reports()
        self._stored_versions = {seen.manifest.version for seen in manifests}
        reports_by_version: dict[str | None, list[SeenReport]] = {}
        for seen in self._reports:
            reports_by_version.setdefault(seen.report.version, []).append(seen)
        self._declared = []
        for stored in manifests:
            reports = reports_by_version.get(stored.manifest.version, [])
            seen_ms = max([stored.time_ms, *(seen.time_ms for seen in reports)])
            is_running = any(map(facts.is_running, reports))
            entries_by_use: dict[tuple[str, str], list[Entry]] = {}
            for entry in stored.manifest.entries:
                entries_by_use.setdefault((entry.topic, entry.group), []).append(entry)
            service = stored.manifest.service
            self._declared.append(Version(service, seen_ms, is_running, stored, entries_by_use=entries_by_use))

    def find_possible_groups(self) -> dict[str, set[str]]:
        """Return for each topic the groups that show a sign of reading it, or that a manifest names as its readers."""
        pairs = [pair for version in self._declared for pair in version.entries_by_use]
        for name, group in self._facts.groups.items():
            member_topics = [topic for member in group.members for topic in member.topics]
            pairs += [(topic, name) for topic in (name, *member_topics, *group.lags, *group.last_services)]
        groups_by_topic: dict[str, set[str]] = {}
        for topic, name in pairs:
            if name in self._facts.groups:
                groups_by_topic.setdefault(topic, set()).add(name)
        return groups_by_topic

    def list_reads(self, topic: str, group: str, created_ms: int, *, is_renamed: bool) -> list[Use]:
        """Return a use for each of `list_readers`. Under a former name of a group, only running versions count."""
        readers = self.list_readers(topic, group, created_ms)
        return [Use(topic, group, version) for version in readers if version.is_running or not is_renamed]

    def list_readers(self, topic: str, name: str, created_ms: int) -> list[Version]:
        """Return the versions of services that read a topic in the group `name`: those that run, or else the last.

        It is empty if the group does not read the topic. A reader whose types are unknown is a version with a `reason`.
        `created_ms` is when the topic was created.
        """
        group = self._facts.groups[name]
        members = [member for member in group.members if topic in member.topics]
        is_queue = name == topic and name in self._facts.queues
        # If the group shows no sign of reading the topic, only running code that declares it counts.
        if not (members or is_queue or topic in group.lags or topic in group.last_services):
            return self.list_running_readers(topic, name)
        versions = [version for version in self._declared if version.list_entries(topic, name)]
        if group.type in ("classic", "consumer"):  # a group with this name may have been deleted since they ran
            last_service = group.last_services.get(topic)
            versions = [version for version in versions if version.is_running or version.service == last_service]
        versions += self._list_undeclared(topic, name)
        for member in members:
            if member.kind == "kafka":
                versions.append(Version(member.service, self._facts.now_ms, True, reason=KAFKA_CLIENT))
        current_versions = _select_current(versions, created_ms)
        # A stopped handler also has a lag in a new topic with the name of one that it has read. That does not count.
        has_read_earlier_topic = bool(versions) and not (members or is_queue)
        if current_versions or has_read_earlier_topic or not (members or is_queue or topic in group.lags):
            return current_versions
        return [Version(group.last_services.get(topic, ""), 0, bool(members), reason=NEVER_DECLARED_CODE)]

    def list_running_readers(self, topic: str, group: str) -> list[Version]:
        """Return the running versions that declare that they read a topic in a group."""
        return [version for version in self._declared if version.is_running and version.list_entries(topic, group)]

    def list_senders(self, topic: str, created_ms: int) -> list[Version]:
        """Return, of each service that sends to a topic, the versions that run, or else the last one.

        What was sent before `created_ms` went to an earlier topic with this name.
        """
        sends = [send for send in self._sends if send.topic == topic and send.time_ms >= created_ms]
        versions = self._list_undeclared(topic, group="")
        versions += [version for version in self._declared if _is_sender(version, topic, sends)]
        senders = []
        for service in sorted({version.service for version in versions}):
            own_versions = [version for version in versions if version.service == service]
            senders += _select_current(own_versions, created_ms)
        return [version for version in senders if not self._is_replaced(version)]

    def list_idle_senders(self, topic: str, uses: Sequence[Use]) -> list[Version]:
        """Return the running versions that declare a topic and are no senders, except the readers of hidden groups."""
        senders = [use.version for use in uses if use.topic == topic and not use.group]
        readers = [use.version for use in uses if use.topic == topic and use.group]
        versions = []
        for version in self._declared:
            if version.stored and version.is_running and version.list_entries(topic, group=""):
                # It reads the topic, but in no group that the user may see.
                is_hidden = version.stored.manifest.reads(topic) and version not in readers
                if not is_hidden and version not in senders:
                    versions.append(version)
        return versions

    def _is_replaced(self, version: Version) -> bool:
        """Return whether a stopped version has a successor: a later one of its service, with the same groups.

        Programs that share a name, such as a web server and its workers, have other groups or no common topic.
        """
        if version.is_running or version.stored is None:
            return False
        topics, groups = _list_names(version.stored)
        for other in self._declared:
            if other.stored and other.service == version.service and _rank(other) > _rank(version):
                other_topics, other_groups = _list_names(other.stored)
                if other_groups == groups and not topics.isdisjoint(other_topics):
                    return True
        return False

    def _list_undeclared(self, topic: str, group: str) -> list[Version]:
        """Return a version for each process that reports this use of a topic, and has no manifest."""
        versions = []
        for seen in self._reports:
            report = seen.report
            is_running = self._facts.is_running(seen)
            if report.version in self._stored_versions or (report.version == PENDING and not is_running):
                continue
            topics = {
                self._facts.priorities.get(flow.topic, flow.topic) for flow in report.rates if flow.group == group
            }
            if topic in topics:
                versions.append(Version(report.service, seen.time_ms, is_running, reason=_explain_report(seen)))
        return versions


def _is_sender(version: Version, topic: str, sends: Sequence[Send]) -> bool:
    """Return whether the code of a version sends to a topic, or whether it or an earlier version has sent there.

    A version that reads the topic does not inherit from one that did not: it may be another program with that name.
    """
    assert version.stored is not None
    manifest = version.stored.manifest
    entries = version.list_entries(topic, group="")
    if any(entry.evidence for entry in entries):
        return True
    for send in sends:
        is_inherited = bool(entries) and (send.also_reads or not manifest.reads(topic))
        if send.service == version.service and (send.version == manifest.version or is_inherited):
            return True
    return False


def _list_names(stored: SeenManifest) -> tuple[set[str], set[str]]:
    """Return the topics and the groups of a manifest."""
    entries = stored.manifest.entries
    return {entry.topic for entry in entries}, {entry.group for entry in entries if entry.group}


def _rank(version: Version) -> tuple[bool, int]:
    return version.is_running, version.seen_ms


def _select_current(versions: Sequence[Version], created_ms: int) -> list[Version]:
    """Return those that run, or else the last one, unless it has only known an earlier topic with the same name."""
    running_versions = [version for version in versions if version.is_running]
    stopped_versions = [version for version in versions if version.seen_ms >= created_ms]
    return running_versions or sorted(stopped_versions, key=_rank)[-1:]


def _explain_report(seen: SeenReport) -> str:
    if seen.report.kind == "kafka":
        return KAFKA_CLIENT
    if seen.report.version is None:
        return NO_APP
    return NOT_YET if seen.report.version == PENDING else NOT_STORED


def _iterate_entries(uses: Sequence[Use]) -> Iterator[tuple[Version, SeenManifest, Entry]]:
    for topic, group, version in uses:
        if version.stored is not None:
            for entry in version.list_entries(topic, group):
                yield version, version.stored, entry


async def _load_rows(engine: Engine, uses: Sequence[Use]) -> list[DeclarationRow]:
    """Return a row for each type that these versions declare for their topics, with its stored shape."""
    keys = {(stored.owner, name) for _, stored, entry in _iterate_entries(uses) for name in entry.list_shapes()}
    shapes = await load_shapes(engine.activity, keys)
    rows: list[DeclarationRow] = []
    for version, stored, entry in _iterate_entries(uses):
        shape = shapes.get((stored.owner, entry.shape))
        row: DeclarationRow = {
            "role": entry.role,
            "topic": entry.topic,
            "group": entry.group,
            "service": version.service,
            "version": stored.manifest.version,
            "is_running": version.is_running,
            "name": entry.name,
            "shape": shape.decode(errors="replace") if shape else None,
            "reason": "" if shape else entry.reason or NOT_STORED,
            "tag_field": entry.tag_field,
            "tags": list(entry.tags),
            "is_queue": entry.is_queue,
            "evidence": (entry.evidence or HAS_SENT) if entry.role == "send" else "",
            "inbox_ms": entry.inbox_ms,
            "parts": [_build_part_row(part, stored.owner, shapes) for part in entry.parts],
        }
        rows.append(row)
    return rows


def _build_part_row(part: EntryPart, owner: str, shapes: Mapping[tuple[str, str], bytes]) -> PartRow:
    shape = shapes.get((owner, part.shape), b"").decode(errors="replace")
    return {
        "kind": part.kind,
        "name": part.name,
        "shape": shape if part.shape else None,
        "names": list(part.names),
        "address": part.address,
        "is_inherited": False,
    }


async def _inherit_replies(engine: Engine, rows: Sequence[DeclarationRow], manifests: Sequence[SeenManifest]) -> None:
    """Add to each row of a sender that has read no reply so far those that the last caller of its service has read.

    A process learns them only when it calls, which may be weeks after its start. `manifests` has the newest first.
    """

    def identify(row: DeclarationRow) -> tuple[str, str, str]:
        return row["service"], row["topic"], row["name"] if row["tag_field"] == "function" else ""

    last_replies: dict[tuple[str, str, str], tuple[str, list[EntryPart]]] = {}
    for stored in manifests:
        for entry in stored.manifest.entries:
            replies = [part for part in entry.parts if part.kind in REPLY_KINDS]
            if entry.role == "send" and replies:
                function = entry.name if entry.tag_field == "function" else ""
                last_replies.setdefault((stored.manifest.service, entry.topic, function), (stored.owner, replies))
    senders = [row for row in rows if row["role"] == "send" and row["parts"]]
    callers = {identify(row) for row in senders if any(part["kind"] in REPLY_KINDS for part in row["parts"])}
    for row in senders:
        if identify(row) in callers or identify(row) not in last_replies:
            continue
        owner, replies = last_replies[identify(row)]
        shapes = await load_shapes(engine.activity, {(owner, part.shape) for part in replies if part.shape})
        for part in replies:
            part_row = _build_part_row(part, owner, shapes)
            part_row["is_inherited"] = True
            row["parts"].append(part_row)


def _list_undeclared(uses: Sequence[Use]) -> list[UndeclaredRow]:
    rows: list[UndeclaredRow] = []
    for topic, group, version in uses:
        row: UndeclaredRow = {
            "role": "read" if group else "send",
            "topic": topic,
            "group": group,
            "service": version.service,
            "reason": version.reason or NO_TOPIC,
        }
        if not version.list_entries(topic, group) and row not in rows:
            rows.append(row)
    return rows

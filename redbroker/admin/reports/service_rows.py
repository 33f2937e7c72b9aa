"""The JSON value of the map of services."""

from typing import Literal, NotRequired, TypedDict

from redbroker.admin.reports.outages import OutageRow
from redbroker.admin.reports.problem_rows import Kind, Problem, Severity
from redbroker.admin.reports.waiting_keys import WaitingKeysSummary

Health = Literal["stopped", "outage", "lags", "dead_letters", "unknown", "fine"]
"""The worst comes first, and a cause before its symptoms. `stopped` means that work waits, without a process."""


class MapPart(TypedDict):
    """How a part of the map is."""

    health: Health
    """Whether work waits in it, even if that is dismissed. A service or topic is as its worst link or outbox."""
    problem: Kind | None
    """The kind of its worst problem that needs a person."""
    severity: Severity | None
    """That of this problem, which decides its colour."""


class LinkRow(MapPart):
    """A service writes to a topic, or reads it with a group. The numbers include the topics that are folded into it."""

    service: str
    topic: str
    direction: Literal["writes", "reads"]
    records_per_s: float | None
    """Of all processes in the last half minute. None if it is unknown."""
    # The others are None, 0 or False if it writes, or reads with broadcast handlers:
    group: str | None
    members: int | None
    """The living members of this service that read the topic."""
    lag: int | None
    """Of the whole group, as in `redbroker lag`. In a queue, it includes the jobs that run or wait for a retry."""
    due: int | None
    """Those of them that wait for the group now."""
    done: int | None
    """Those of them that the group has finished while an earlier one waits."""
    due_s: float | None
    """How long the oldest due record has waited."""
    oldest_job_s: NotRequired[float]
    """In a queue with unfinished jobs: the age of the oldest, whether it is due or not."""
    lag_s: float | None
    """As `due_s`, but in a paused queue the age of the oldest job."""
    is_paused: bool
    outage: OutageRow | None
    """The oldest outage that these members wait for."""
    waiting_keys: WaitingKeysSummary | None
    open_dead_letters: int
    dead_letter_topic: str | None
    error: str | None
    """Why the lag is unknown."""


class OutboxRow(MapPart):
    """The outbox of a service, as a process has last counted it. `failed` rows are among the `waiting` ones."""

    name: str
    waiting: int
    failed: int
    oldest_s: float
    """The age that the oldest row has now."""
    outage_s: float | None
    """For how long no relay could use the database. The counts are then from before that."""
    has_relay: bool
    """Whether a process with this outbox runs. Otherwise more rows may wait by now."""
    seen_ms: int


class ProcessRow(TypedDict):
    """A process that runs."""

    name: str
    """`host:pid`. Of a Kafka client, only the host of its members is known."""
    last_seen_ms: int


class ServiceRow(MapPart):
    """An app of the SDK, the Kafka clients with one name, or a group whose service is unknown."""

    name: str
    kind: Literal["sdk", "kafka", "group"]
    """`group`: it has no members, and has the name of its group or queue, because no other one is known."""
    state: Literal["running", "stopped"]
    processes: list[ProcessRow]
    """It is empty for a Kafka client that only writes."""
    last_seen_ms: int | None
    outboxes: list[OutboxRow]


class TopicRow(MapPart):
    """A topic or a queue, together with the topics that are folded into it."""

    name: str
    kind: Literal["topic", "queue"]
    folded: list[str]
    """Its retry, dead-letter, priority and internal topics."""
    open_dead_letters: int
    """In the folded topics, or in the topic itself."""


class ServiceMap(TypedDict):
    """All that the reader may see. Names are unique, and lists are sorted."""

    services: list[ServiceRow]
    topics: list[TopicRow]
    """Also those without a link."""
    links: list[LinkRow]
    unreadable_groups: list[str]
    """The groups whose links are missing, because Redis has not returned them."""
    problems: list[Problem]
    """The worst first."""

"""What the Kafka clients of this worker write and read, for the map of services. The SDK reports for itself."""

import asyncio
import logging
import secrets
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.base.client_names import name_kafka_client
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.broker.session import ANONYMOUS
from redbroker.engine.reports import service_reporter
from redbroker.engine.reports.service_reporter import Counters, ReportSchedule
from redbroker.engine.reports.service_reports import FLOWS_MAX, Flow, store_report

if TYPE_CHECKING:
    from redbroker.broker.state.connection_state import ConnectionState
    from redbroker.engine import Engine
    from redbroker.engine.groups.offsets import Commit

log = logging.getLogger(__name__)

CLIENTS_MAX = 1_000
USER_CLIENTS_MAX = 200
"""Further clients of a user are not on the map."""
UNNAMED = "kafka-client"
"""The name of a producer without a login, and with the client id of its library."""


class Client:
    """The connections of one user with the same name, and their records."""

    def __init__(self, now_s: float) -> None:
        self.connections: set[ConnectionState] = set()
        self.written = defaultdict[str, int](int)
        self.committed = Counter[Flow]()
        self.schedule = ReportSchedule(now_s)


class ClientTraffic:
    """Counts the records of each Kafka client, and reports them while `run` runs."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._id = secrets.token_hex(12)
        self._clients: dict[tuple[str, str], Client] = {}  # by principal and name
        self._client_counts = Counter[str]()  # by principal
        self._offsets: dict[Flow, dict[int, int]] = {}  # the last commit of each partition

    def begin_writing(self, connection: ConnectionState, principal: str, client_id: str | None) -> dict[str, int]:
        """Set and return `connection.written`, to which each Produce request adds its records by topic."""
        user = UNNAMED if principal == ANONYMOUS else principal.removeprefix("User:")
        client = self._join_client(connection, principal, name_kafka_client(client_id, fallback=user))
        connection.written = defaultdict(int) if client is None else client.written
        return connection.written

    def count_commits(
        self, connection: ConnectionState, principal: str, client_id: str | None, group: str, commits: Iterable[Commit]
    ) -> None:
        """Count how far a consumer's commits have advanced. The map of services shows that as the records it reads.

        Fetch requests cannot be counted instead, because they do not name the group. The first commit of a partition
        only sets the starting point, and a client has at most `FLOWS_MAX` pairs of topic and group.
        """
        client = self._join_client(connection, principal, name_kafka_client(client_id, fallback=group))
        if client is None:
            return
        for commit in commits:
            flow = Flow(commit.topic, group)
            if flow not in client.committed and len(client.committed) >= FLOWS_MAX:
                continue
            offsets = self._offsets.setdefault(flow, {})
            client.committed[flow] += max(0, commit.offset - offsets.get(commit.partition, commit.offset))
            offsets[commit.partition] = commit.offset

    def _join_client(self, connection: ConnectionState, principal: str, name: str) -> Client | None:
        """Return the traffic counters of this user and client name, and add the connection to them.

        Return None for the SDK, which reports its own traffic, and for a new client if there are too many.
        """
        if connection.is_sdk:
            return None
        client = self._clients.get((principal, name))
        if client is None:
            if len(self._clients) >= CLIENTS_MAX or self._client_counts[principal] >= USER_CLIENTS_MAX:
                return None
            client = Client(asyncio.get_running_loop().time())
            self._clients[principal, name] = client
            self._client_counts[principal] += 1
        client.connections.add(connection)
        return client

    async def run(self) -> None:
        """Report until cancelled. Without Kafka clients, this sends nothing."""
        # Not at a tick: a look that comes a moment too early would leave a due report to the next one.
        await repeat_after("The report of clients", self._report_all, lambda: asyncio.sleep(service_reporter.LOOK_S))

    async def _report_all(self) -> None:
        """Report each client, and forget the offsets that no client commits any more."""
        for (principal, name), client in list(self._clients.items()):
            await self._report(principal, name, client)
        flows = {flow for client in self._clients.values() for flow in client.committed}
        self._offsets = {flow: offsets for flow, offsets in self._offsets.items() if flow in flows}

    async def _report(self, principal: str, name: str, client: Client) -> None:
        """Store in Redis, for the map of services, at which rates a Kafka client writes and reads, if that is due.

        Deleted topics are dropped first. A client with neither a connection nor recent records gets a last report, and
        is forgotten.
        """
        client.connections = {connection for connection in client.connections if not connection.is_lost}
        for topic in [topic for topic in client.written if self._engine.topics.get(topic) is None]:
            del client.written[topic]
        for flow in [flow for flow in client.committed if self._engine.topics.get(flow.topic) is None]:
            del client.committed[flow]
        records = {Flow(topic): count for topic, count in client.written.items()} | client.committed
        now_s = asyncio.get_running_loop().time()
        report = client.schedule.measure(Counters(name, "kafka", process="", records=records), now_s)
        has_stopped = not client.connections and not any(report.rates.values())
        if has_stopped:
            del self._clients[principal, name]
            self._client_counts -= Counter([principal])
        if not records or not (has_stopped or client.schedule.is_due(report, now_s)):
            return
        try:
            last_report = report._replace(has_stopped=has_stopped)
            await store_report(self._engine.activity, f"{self._id} {name}", last_report, owner=principal)
        except KafkaError as error:
            log.debug("A client is not reported for the map of services: %s", error)
        else:
            client.schedule.note_stored(report, now_s)

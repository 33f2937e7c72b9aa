"""What a handler receives besides the request: `RequestContext`, one per request, and `Broker`, one per worker.

Handlers reach storage only through `ctx.engine`. They keep no state of their own: everything that outlives a request
is in Redis. The exceptions are `fetch_sessions` and `share_sessions`, which clients create again if they are lost.
"""

import asyncio
import logging
from collections.abc import Awaitable, Mapping
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from redbroker.admin.caller import Caller
from redbroker.admin.over_redis import OverRedis
from redbroker.base.background import Bookkeeping
from redbroker.base.errors import KafkaError
from redbroker.base.folded_log import RateLimitedLog, Reminders
from redbroker.broker.audit import Audit, Event
from redbroker.broker.authorizer import CLUSTER_NAME, Authorizer, Operation, ResourceType
from redbroker.broker.logins.login import Login, Logins
from redbroker.broker.quotas import Quotas
from redbroker.broker.session import Session
from redbroker.broker.state.client_traffic import ClientTraffic
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.broker.state.encoded_topics import EncodedTopics
from redbroker.broker.state.frame_budget import FrameBudget
from redbroker.broker.state.leader_epochs import LeaderEpochs
from redbroker.broker.state.replicas import Copies
from redbroker.broker.state.share_sessions import ShareSessions
from redbroker.metrics import Metrics
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.broker.extensions import BrokerExtensions
    from redbroker.broker.logins.client_certificates import ClientCertificates
    from redbroker.broker.state.fetch_sessions import FetchContext, FetchSessions
    from redbroker.engine import Engine
    from redbroker.engine.log.following import Follower
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.config import Settings


DENIED_PAUSE_MS = 100
EXPLAINED_MAX = 100
"""The number of missing permissions that one response explains. A request may contain 200,000 names."""


class Draining(Exception):
    """Ends the wait of a delayed request, because the worker drains."""


class Broker:
    """The state of a worker that its handlers share.

    `leaving` is True as soon as clients should use the other workers. `draining` is set when the worker closes their
    connections. From then on, no request may be delayed.
    """

    __slots__ = (
        "_delay_scopes",
        "audit",
        "authorizer",
        "bookkeeping",
        "budget",
        "client_certificates",
        "closed_log",
        "copies",
        "draining",
        "encoded_topics",
        "engine",
        "extensions",
        "failed_log",
        "fetch_sessions",
        "followers",
        "leader_epochs",
        "leaving",
        "logins",
        "metrics",
        "old_clients_log",
        "quotas",
        "reading_fetch_count",
        "settings",
        "share_sessions",
        "traffic",
        "turns",
    )

    def __init__(
        self,
        engine: Engine,
        settings: Settings,
        extensions: BrokerExtensions,
        fetch_sessions: FetchSessions,
        authorizer: Authorizer,
    ) -> None:
        self.engine = engine
        self.settings = settings
        self.extensions = extensions
        self.fetch_sessions = fetch_sessions
        self.share_sessions = ShareSessions(engine, settings.share_sessions_max)
        self.authorizer = authorizer
        self.audit = Audit(engine.stored_audit, allowed=settings.audit_allowed_requests)
        self.client_certificates: ClientCertificates | None = None  # set if a listener asks for them
        self.metrics = Metrics(settings.metrics_topics_max, topic_exists=engine.topics.get)
        engine.topics.watch(self.metrics.note_topics_changed)
        self.traffic = ClientTraffic(engine)
        self.bookkeeping = Bookkeeping()
        self.leader_epochs = LeaderEpochs(engine)
        self.copies = Copies(engine)
        self.encoded_topics = EncodedTopics()
        self.logins = Logins(engine.security, settings, self.audit)
        self.quotas = Quotas(engine, settings)
        self.closed_log = RateLimitedLog(logging.getLogger(__name__))
        self.old_clients_log = Reminders(logging.getLogger(__name__))
        self.failed_log = RateLimitedLog(logging.getLogger(__name__))
        self.budget = FrameBudget(settings.frame_bytes_in_flight_max, receivers=())  # the server sets its own
        self.reading_fetch_count = 0  # Fetch requests that read from Redis now
        # The semaphores of `get_user_semaphore`, which limit how many requests of one kind a user runs at once.
        self.turns = WeakValueDictionary[tuple[str, str], asyncio.Semaphore]()
        self.leaving = False
        self.draining = asyncio.Event()
        self.followers: set[Follower] = set()
        """Fetch requests that wait without a task."""
        self._delay_scopes: set[asyncio.Timeout] = set()

    def forget_deleted(self, existing: Mapping[bytes, Topic]) -> None:
        """Drop what the handlers have cached and counted for all topics except those in `existing`."""
        topic_ids = {topic.id for topic in existing.values()}
        self.leader_epochs.keep_only(topic_ids)
        self.encoded_topics.keep_only(topic_ids)
        self.metrics.forget_deleted_topics()

    @property
    def node_id(self) -> int:
        """Kafka's broker id of this worker."""
        return self.engine.workers.node_id

    async def delay[T](self, wait: Awaitable[T]) -> T:
        """Return the result of `wait`. As soon as the worker drains, cancel it and raise `Draining`.

        Handlers use `RequestContext.delay`, which also asks for the client's permission again.
        """
        # The timeout has no deadline at first. `end_waits` cancels the wait by moving the deadline to 0, in the past.
        scope = asyncio.timeout(None)
        try:
            async with scope:
                if self.draining.is_set():
                    scope.reschedule(0)
                self._delay_scopes.add(scope)
                return await wait
        except TimeoutError:
            if scope.expired():
                raise Draining from None
            raise
        finally:
            self._delay_scopes.discard(scope)

    def drain(self) -> None:
        """Set `draining`, and end the wait of every delayed request."""
        self.draining.set()
        self.end_waits()

    def end_waits(self) -> None:
        """End the wait of every request that waits for an event, such as new records, so that it is answered now."""
        for scope in self._delay_scopes:
            scope.reschedule(0)  # a deadline in the past, so `delay` raises `Draining`
        for follower in self.followers:  # Fetch requests that wait without a task
            follower.wake(False)  # False: as after a timeout, without new records


class RequestContext(Caller):
    """The context of one request.

    `version` is that of the `api`. `session` is the client's when the request began. `connection` is what its
    connection keeps between requests. `login` is None if its listener requires no login. `fetch_context` is that of
    the fetch session, if the request has already advanced that on the fast path.

    The handler may set these:

    * `error_code`: the metrics count the request under it. If it is None, the first error in the response counts.
    * `throttle_ms`: after the response, the worker stops reading from the client for so long (KIP-219).
    * `closes`: the connection ends after the response.
    """

    __slots__ = (
        "_acl_version",
        "_denial_count",
        "_request_permission",
        "api",
        "broker",
        "client_id",
        "closes",
        "connection",
        "engine",
        "error_code",
        "fetch_context",
        "login",
        "session",
        "settings",
        "throttle_ms",
        "version",
    )

    def __init__(
        self,
        broker: Broker,
        api: str,
        version: int,
        client_id: str | None,
        session: Session,
        connection: ConnectionState,
        login: Login | None,
    ) -> None:
        self.broker = broker
        self.engine = broker.engine
        self.settings = broker.settings
        self.api = api
        self.version = version
        self.client_id = client_id
        self.session = session
        self.login = login
        self.connection = connection
        self.fetch_context: FetchContext | None = None
        self.error_code: int | None = None
        self.throttle_ms = 0
        self.closes = False
        self._denial_count = 0
        self._acl_version = broker.authorizer.version
        self._request_permission: tuple[Permission, str] | None = None

    def require_for_request(self, permission: Permission, name: str) -> None:
        """Raise the authorization error if the client lacks the permission that the whole request needs.

        The permission is remembered, so that `delay` can check it again after a wait. If the client may not read its
        group any more, this also ends its share sessions, so that other members get the records that it has acquired.
        """
        self._request_permission = permission, name
        try:
            self.require(permission, name)
        except KafkaError:
            if permission is Permission.READ_GROUP:
                self.connection.end()
            raise

    @property
    def permissions_changed(self) -> bool:
        """True if an ACL has changed since the request began. After a wait, the handler must then check again."""
        return self.broker.authorizer.version != self._acl_version

    async def delay[T](self, wait: Awaitable[T]) -> T:
        """Return the result of `wait`. As soon as the worker drains, cancel it and raise `Draining`.

        Handlers must use this for every wait for an event, for example for more records or for other members. If the
        client has lost the permission for the request meanwhile, this raises its error.
        """
        result = await self.broker.delay(wait)
        if self._request_permission is not None and self.permissions_changed:
            self.require_for_request(*self._request_permission)
        return result

    def slow_down(self) -> None:
        """Throttle the client briefly after a denied request, so that it cannot retry in a tight loop."""
        self.throttle_ms = max(self.throttle_ms, DENIED_PAUSE_MS)

    def allows(self, permission: Permission, name: str = CLUSTER_NAME, *, quiet: bool = False) -> bool:
        """Return True if the client has the permission on the resource of this name.

        The audit log records the decision, except with `quiet`. Use that if the check only decides what a response
        contains, or if the client can have another permission instead.
        """
        broker = self.broker
        if broker.authorizer.allows(self.session, permission, name):
            if broker.audit.logs_allowed and not quiet:
                self._record_decision(Event.ALLOWED, permission, name)
            return True
        if not quiet and not broker.audit.omit_if_over_limit(Event.DENIED, self.session):
            rule = broker.authorizer.explain_denial(self.session, permission, name)
            self._record_decision(Event.DENIED, permission, name, rule=rule)
        return False

    def sees_topic(self, name: str) -> bool:
        return self.allows(Permission.DESCRIBE_TOPIC, name, quiet=True)

    def sees_group(self, name: str) -> bool:
        return self.allows(Permission.DESCRIBE_GROUP, name, quiet=True)

    def allows_any(self, permission: Permission) -> bool:
        """Return True if there can be a resource on which the client has the permission. This is not audited."""
        return self.broker.authorizer.allows_any(self.session, permission)

    def _record_decision(self, event: Event, permission: Permission, name: str, **details: str) -> None:
        """Write to the audit log that the permission on the resource `name` was allowed or denied."""
        operation, resource_type = str(permission).split()  # for example "Write Topic"
        self.broker.audit.record(
            event, self.session, api=self.api, operation=operation, resource=f"{resource_type}:{name}", **details
        )

    @property
    def cluster(self) -> OverRedis:
        """The operations of administration. They write audit lines for this client, but check no permissions."""
        return OverRedis(self.engine, self.broker.extensions.admin, self)

    async def write_audit_line(self, change: str, details: dict[str, str]) -> None:
        """Write a change that this client has made to the audit log."""
        self.broker.audit.record(Event.CHANGED, self.session, api=self.api, change=change, **details)

    def require(self, permission: Permission, name: str = CLUSTER_NAME, *, then: Permission | None = None) -> None:
        """Raise the authorization error of the resource's type if the client does not have the permission.

        The message names the missing permission. Pass `then` if the client's next request will need a wider permission
        that includes this one: the message names that instead, so that one new ACL is enough. Only the first
        `EXPLAINED_MAX` errors of a request have a message.
        """
        if self.allows(permission, name):
            return
        self._denial_count += 1
        message = ""
        if self._denial_count <= EXPLAINED_MAX:
            named_permission = then or permission
            message = named_permission.format_missing(self.session.principal, name)
        raise KafkaError(permission.error_code, message)

    def get_authorized_operations(self, resource_type: ResourceType, name: str = CLUSTER_NAME) -> int:
        """Return the operations that the client may do, as bits (KIP-430): 0 if it may not describe the resource."""
        permissions = {permission for permission in Permission if permission.resource_type is resource_type}
        permissions.discard(Permission.DELETE_CLUSTER)  # Kafka does not report it either
        operations = {permission.operation for permission in permissions if self.allows(permission, name, quiet=True)}
        if Operation.DESCRIBE not in operations:
            return 0
        return sum(1 << operation for operation in operations)

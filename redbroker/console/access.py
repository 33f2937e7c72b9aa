"""Who may see and change what in the console.

The permissions are those of Kafka's requests: a user sees the same topics as with a Kafka client. Changes also need the
setting `console = write`.

Users, ACLs and quotas decide about the Kafka port. So only a user who could change them there can change them here.
Others have a `managing_refusal`, whatever their permissions are.
"""

from dataclasses import dataclass
from hmac import compare_digest
from typing import TYPE_CHECKING, Literal, NoReturn
from urllib.parse import quote, unquote

from redbroker.admin.caller import Caller
from redbroker.admin.reports import ReportRequest
from redbroker.base.errors import KafkaError, UsageError, hide_redis_addresses
from redbroker.broker.audit import Audit, Event
from redbroker.broker.authorizer import CLUSTER_NAME, Authorizer, create_authorizer
from redbroker.broker.session import ANONYMOUS, Session
from redbroker.security.addresses import is_loopback
from redbroker.security.listeners import checks_acls, list_advertised_hosts, parse_listeners
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from starlette.requests import Request

    from redbroker.admin.reports.lag import LagRow
    from redbroker.engine import Engine

__all__ = ["Access", "ConsoleUser", "Permission", "build_user_headers"]

SECRET_HEADER = b"x-redbroker-secret"
PRINCIPAL_HEADER = b"x-redbroker-principal"
HOST_HEADER = b"x-redbroker-host"
"""Headers that a worker adds to each request, after the login. Those of a browser are removed.

Only the worker knows the secret. So other programs on this machine cannot name a user.
"""
KAFKA_LOGIN_HEADER = b"x-redbroker-kafka-login"
"""A header that the worker adds, too: 1 if the Kafka port accepts the login of this user."""
FORWARDING_HEADERS = ("forwarded", "x-forwarded-for", "x-forwarded-prefix", "x-real-ip")
"""Headers of reverse proxies. Their users can be on any machine, and may be unable to connect to the Kafka port."""

ManagingNeed = Literal["", "worker", "kafka_login"]
NEEDS_KAFKA_LOGIN = "To change users, ACLs and quotas, log in with a user that the Kafka port accepts, too."
READ_ONLY = "This console is read-only; fix: set REDBROKER_CONSOLE=write, or run `redbroker console --write`."
NEEDS_WORKER = (
    "This console has no login, so it does not change users, ACLs and quotas. Use the console of a worker, or the"
    " commands `redbroker user`, `acl` and `quota`."
)


@dataclass
class ConsoleUser(Caller):
    """The person who sent a request, with their permissions."""

    session: Session
    authorizer: Authorizer
    audit: Audit
    console_is_writable: bool
    """True if the console allows changes at all."""
    managing_needs: ManagingNeed = ""
    """What the user lacks to change users, ACLs and quotas, even with the permission. Empty if they can."""

    @property
    def managing_refusal(self) -> str:
        """Why the user cannot change users, ACLs and quotas, in words. Empty if they can."""
        return {"": "", "worker": NEEDS_WORKER, "kafka_login": NEEDS_KAFKA_LOGIN}[self.managing_needs]

    @property
    def name(self) -> str:
        """The name of the user, or an empty string without a login."""
        return "" if self.session.principal == ANONYMOUS else self.session.principal.removeprefix("User:")

    @property
    def may_log_in(self) -> bool:
        """True if the user is anonymous and ACLs are checked, so that a login can give them more permissions."""
        return not self.name and self.authorizer.rules is not None

    def allows(self, permission: Permission, name: str) -> bool:
        """Return True if the user has a permission on the resource of this name."""
        return self.authorizer.allows(self.session, permission, name)

    @property
    def sees_cluster(self) -> bool:
        """True if the user may know the workers and Redis servers."""
        return self.allows(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)

    @property
    def sees_quotas(self) -> bool:
        """True if the user may know the quotas. Users and ACLs need `sees_cluster`."""
        return self.allows(Permission.DESCRIBE_CONFIGS_CLUSTER, CLUSTER_NAME)

    @property
    def sees_transactions(self) -> bool:
        """True if there can be a transactional id that the user may know."""
        return self.authorizer.allows_any(self.session, Permission.DESCRIBE_TRANSACTIONAL_ID)

    def sees_transaction(self, name: str) -> bool:
        """Return True if the user may know the transactional id."""
        return self.allows(Permission.DESCRIBE_TRANSACTIONAL_ID, name)

    def sees_topic(self, name: str) -> bool:
        """Return True if the user may know the topic."""
        return self.allows(Permission.DESCRIBE_TOPIC, name)

    def sees_group(self, name: str) -> bool:
        """Return True if the user may know the group, its members and its lag."""
        return self.allows(Permission.DESCRIBE_GROUP, name)

    def sees_lag(self, row: LagRow) -> bool:
        """Return True if the user may know both the group and the topic of a lag row."""
        return self.sees_group(row["group"]) and (row["topic"] is None or self.sees_topic(row["topic"]))

    def sees_whole_group(self, name: str, rows: Iterable[LagRow]) -> bool:
        """Return True if the user may know the group and all its topics, and so their total lag.

        `rows` may also contain the lag of other groups.
        """
        return self.sees_group(name) and all(self.sees_lag(row) for row in rows if row["group"] == name)

    def redact(self, error: str) -> str:
        """Return an error message without the addresses of Redis servers, unless the user may know the cluster."""
        return error if self.sees_cluster else hide_redis_addresses(error)

    def build_report_request(self) -> ReportRequest:
        """Return a request for a report about all topics and groups, limited to what the user may see."""
        return ReportRequest(
            sees_topic=self.sees_topic, sees_group=self.sees_group, redact_error=self.redact, allows=self.allows
        )

    def may_change(self, permission: Permission, name: str) -> bool:
        """Return True if the user may change the resource in the console."""
        return self.console_is_writable and self.allows(permission, name)

    def explain_refusals(self, changes: Mapping[str, Iterable[tuple[Permission, str]]]) -> dict[str, list[str]]:
        """Return the changes that the user may not make, by the sentence that says how to allow them.

        `changes` has the words for each change, and the permissions that it needs with the names of their resources.
        """
        refusals: dict[str, list[str]] = {}
        for change, needs in changes.items():
            for permission, name in needs:
                if not self.may_change(permission, name):
                    missing = permission.format_missing(self.session.principal, name)
                    refusals.setdefault(missing if self.console_is_writable else READ_ONLY, []).append(change)
                    break
        return refusals

    def may_manage(self, permission: Permission) -> bool:
        """Return True if the user may change users, ACLs or quotas that need this permission on the cluster."""
        return not self.managing_needs and self.may_change(permission, CLUSTER_NAME)

    def require(self, permission: Permission, name: str) -> None:
        """Check that the user has a permission. If not, audit the denial, and raise the error of Kafka's API."""
        if not self.allows(permission, name):
            rule = self.authorizer.explain_denial(self.session, permission, name)
            self.deny(permission, name, rule, permission.format_missing(self.session.principal, name))

    def deny(self, permission: Permission, name: str, rule: str, message: str) -> NoReturn:
        """Raise the error of a missing permission, and write it to the audit log with `rule` as the reason."""
        if not self.audit.omit_if_over_limit(Event.DENIED, self.session):
            operation, resource_type = str(permission).split()
            self._write_audit_event(Event.DENIED, operation=operation, resource=f"{resource_type}:{name}", rule=rule)
        raise KafkaError(permission.error_code, message)

    def require_change(self, permission: Permission, name: str) -> None:
        """Raise if the user may not change the resource, or if the console is read-only."""
        if not self.console_is_writable:
            raise UsageError(READ_ONLY)
        self.require(permission, name)

    def require_managing(self, permission: Permission) -> None:
        """Raise unless the user may change users, ACLs or quotas here, with this permission on the cluster."""
        self.require_change(permission, CLUSTER_NAME)
        if self.managing_needs == "worker":
            # This console has no login and refuses all users alike, so no denial is written to the audit log.
            raise KafkaError(permission.error_code, self.managing_refusal)
        if self.managing_needs:
            self.deny(permission, CLUSTER_NAME, "the user has no login of the Kafka port", self.managing_refusal)

    async def write_audit_line(self, change: str, details: dict[str, str]) -> None:
        """Write a change of this user to the audit log."""
        self._write_audit_event(Event.CHANGED, change=change, **details)

    def _write_audit_event(self, event: Event, **details: str) -> None:
        self.audit.record(event, self.session, api="console", **details)


class Access:
    """Identifies the user of each request, and knows how this console is exposed.

    With a `secret`, a worker forwards all requests. It sends the secret and the name of the logged-in user in headers.
    Without a secret, there is no login, and each client that can connect has all permissions.

    `of_worker` is True if a worker has started this console. The settings are then those of that worker, so they show
    whether its Kafka port checks ACLs.
    """

    def __init__(
        self,
        engine: Engine,
        *,
        may_change: bool,
        secret: str = "",
        audit: Audit | None = None,
        of_worker: bool = False,
    ) -> None:
        self._may_change = may_change
        self._secret = secret.encode()
        self._audit = audit or Audit()
        self._authorizer = create_authorizer(engine, engine.settings) if secret else Authorizer()
        self.hosts = list_advertised_hosts(engine.settings)
        """Names of this machine that clients know."""
        self.only_here = not secret or is_loopback(engine.settings.http_host)
        """True if only this machine can connect."""
        settings = engine.settings
        self.acls_off = (of_worker or bool(secret)) and not checks_acls(settings, parse_listeners(settings))
        """True if the worker is known to check no ACLs. It is False for a console that no worker has started."""
        self.allows_remote_anonymous = settings.http_allow_anonymous
        """True if users on other machines need no login, including those behind a reverse proxy."""
        self.through_worker = bool(secret)
        """True if a worker forwards all requests. A request then proves that at least one worker runs."""
        self.takes_passwords = self.only_here or settings.http_tls or settings.sasl_secrets_without_tls
        """True if a form may send a password: it stays on this machine, is encrypted, or a setting allows it."""

    def identify_user(self, request: Request) -> ConsoleUser | None:
        """Return who sent the request, or None if it lacks the worker's secret although one is required."""
        host = request.client.host if request.client else ""
        session = Session(host, ANONYMOUS, "http")
        # With ACLs off, as in `redbroker dev`, each Kafka client can change users, ACLs and quotas. So the console
        # allows it, too.
        managing_needs: ManagingNeed = "" if self.acls_off else "worker"
        if self._secret:
            headers = dict(request.scope["headers"])
            if not compare_digest(headers.get(SECRET_HEADER, b""), self._secret):
                return None
            host = unquote(headers[HOST_HEADER].decode())
            principal = unquote(headers[PRINCIPAL_HEADER].decode())
            session = Session(host, principal, "http")
            managing_needs = "" if headers.get(KAFKA_LOGIN_HEADER) == b"1" else "kafka_login"
        # An anonymous user behind a reverse proxy may be unable to reach the Kafka port, so they must log in first.
        if session.principal == ANONYMOUS and is_forwarded(request):
            managing_needs = managing_needs or "kafka_login"
        return ConsoleUser(session, self._authorizer, self._audit, self._may_change, managing_needs)


def is_forwarded(request: Request) -> bool:
    """Return whether a request shows that it has come through a reverse proxy."""
    return any(name in request.headers for name in FORWARDING_HEADERS)


def build_user_headers(secret: str, principal: str, host: str, kafka_login: bool = False) -> list[tuple[bytes, bytes]]:
    """Return the headers with which a worker names the user of a request to the console.

    `secret` proves that the headers come from the worker. `host` is the address of the client. `kafka_login` is True if
    the Kafka port would accept the login of this user, too.
    """
    values = {
        SECRET_HEADER: secret,
        PRINCIPAL_HEADER: quote(principal),
        HOST_HEADER: quote(host),
        KAFKA_LOGIN_HEADER: "1" if kafka_login else "0",
    }
    return [(name, value.encode()) for name, value in values.items()]

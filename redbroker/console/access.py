"""Who may see and change what in the console.

The permissions are those of Kafka's requests: a user sees the same topics as with a Kafka client. Changes also need the
setting `console = write`.

Users, ACLs and quotas decide about the Kafka port. So only a visitor who could change them there can change them here.
Others have a `barrier`, whatever their permissions are.
"""

from __future__ import annotations

from dataclasses import dataclass
from hmac import compare_digest
from typing import TYPE_CHECKING, Any, NoReturn
from urllib.parse import quote, unquote

from redbroker.admin.caller import Caller
from redbroker.base.errors import KafkaError, UsageError, without_servers
from redbroker.broker.audit import Audit, Event
from redbroker.broker.authorizer import CLUSTER_NAME, Authorizer, authorizer_for
from redbroker.broker.listeners import advertised_hosts, checks_acls, named_listeners
from redbroker.broker.session import ANONYMOUS, Session
from redbroker.security.addresses import is_loopback
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from starlette.requests import Request

    from redbroker.engine import Engine

__all__ = ["Access", "Permission", "Visitor", "visitor_headers"]

SECRET = b"x-redbroker-secret"
PRINCIPAL = b"x-redbroker-principal"
HOST = b"x-redbroker-host"
"""Headers that a worker adds to each request, after the login. Those of a browser are removed.

Only the worker knows the secret. So other programs on this machine cannot name a visitor.
"""
KAFKA_LOGIN = b"x-redbroker-kafka-login"
"""Another one: 1 if the Kafka port accepts the same login."""
FORWARDED = ("forwarded", "x-forwarded-for", "x-forwarded-prefix", "x-real-ip")
"""Headers of reverse proxies. Their visitors may not be able to connect to the Kafka port."""

NEEDS_KAFKA_LOGIN = "To change users, ACLs and quotas, log in with a user that the Kafka port accepts, too."
NEEDS_WORKER = (
    "This console has no login, so it does not change users, ACLs and quotas. Use the console of a worker, or the"
    " commands redbroker user, acl and quota."
)


@dataclass
class Visitor(Caller):
    """The person who sent a request, with their permissions."""

    session: Session
    authorizer: Authorizer
    audit: Audit
    may_change: bool
    """True if the console allows changes at all."""
    barrier: str = ""
    """Why the visitor cannot change users, ACLs and quotas, even with the right; or an empty text."""

    @property
    def user(self) -> str:
        """The name of the user, or an empty text without a login."""
        return "" if self.session.principal == ANONYMOUS else self.session.principal.removeprefix("User:")

    @property
    def may_log_in(self) -> bool:
        """True if a login can give this visitor more permissions."""
        return not self.user and self.authorizer.rules is not None

    def allows(self, permission: Permission, name: str) -> bool:
        """Return True if the visitor has a right on the resource of this name."""
        return self.authorizer.allows(self.session, permission, name)

    @property
    def sees_cluster(self) -> bool:
        """True if the visitor may know the workers and Redis servers."""
        return self.allows(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME)

    @property
    def sees_quotas(self) -> bool:
        """True if the visitor may know the quotas. Users and ACLs need `sees_cluster`."""
        return self.allows(Permission.DESCRIBE_CONFIGS_CLUSTER, CLUSTER_NAME)

    @property
    def sees_transactions(self) -> bool:
        """True if there can be a transactional id that the visitor may know."""
        return self.authorizer.allows_any(self.session, Permission.DESCRIBE_TRANSACTIONAL_ID)

    def sees_transaction(self, name: str) -> bool:
        """Return True if the visitor may know the transactional id."""
        return self.allows(Permission.DESCRIBE_TRANSACTIONAL_ID, name)

    def sees_topic(self, name: str) -> bool:
        """Return True if the visitor may know the topic."""
        return self.allows(Permission.DESCRIBE_TOPIC, name)

    def sees_group(self, name: str) -> bool:
        """Return True if the visitor may know the group, its members and its lag."""
        return self.allows(Permission.DESCRIBE_GROUP, name)

    def sees_lag(self, row: Mapping[str, Any]) -> bool:
        """Return True if the visitor may know a row of `redbroker lag`. It has a group and one of its topics."""
        return self.sees_group(row["group"]) and (row["topic"] is None or self.sees_topic(row["topic"]))

    def sees_whole_group(self, name: str, rows: Iterable[Mapping[str, Any]]) -> bool:
        """Return True if the visitor may know all topics of the group, and so their sum. `rows`: see `sees_lag`."""
        return self.sees_group(name) and all(self.sees_lag(row) for row in rows if row["group"] == name)

    def readable(self, error: str) -> str:
        """Return an error message as the visitor may read it: some name Redis servers."""
        return error if self.sees_cluster else without_servers(error)

    def changes(self, permission: Permission, name: str) -> bool:
        """Return True if the visitor may change the resource in the console."""
        return self.may_change and self.allows(permission, name)

    def manages(self, permission: Permission) -> bool:
        """Return True if the visitor may change users, ACLs or quotas that need this right on the cluster."""
        return not self.barrier and self.changes(permission, CLUSTER_NAME)

    def require(self, permission: Permission, name: str) -> None:
        """Raise the error that Kafka clients get without this right."""
        if not self.allows(permission, name):
            rule = self.authorizer.reason(self.session, permission, name)
            self.deny(permission, name, rule, permission.missing(self.session.principal, name))

    def deny(self, permission: Permission, name: str, rule: str, message: str) -> NoReturn:
        """Raise the error of a missing right. `rule` is the reason in the audit log."""
        if not self.audit.omits(Event.DENIED, self.session):
            operation, kind = str(permission).split()
            self._record(Event.DENIED, operation=operation, resource=f"{kind}:{name}", rule=rule)
        raise KafkaError(permission.error_code, message)

    def require_change(self, permission: Permission, name: str) -> None:
        """Raise if the visitor may not change the resource, or if the console is read-only."""
        if not self.may_change:
            raise UsageError(
                "This console is read-only; fix: set REDBROKER_CONSOLE=write, or run redbroker console --write."
            )
        self.require(permission, name)

    def require_managing(self, permission: Permission) -> None:
        """Raise unless the visitor `manages` with this right."""
        self.require_change(permission, CLUSTER_NAME)
        if self.barrier == NEEDS_WORKER:  # as in a read-only console, it is the same for all, so it is no event
            raise KafkaError(permission.error_code, self.barrier)
        if self.barrier:
            self.deny(permission, CLUSTER_NAME, "the visitor has no login of the Kafka port", self.barrier)

    async def write_line(self, change: str, details: dict[str, str]) -> None:
        self._record(Event.CHANGED, change=change, **details)

    def _record(self, event: Event, **details: str) -> None:
        self.audit.record(event, self.session, api="console", **details)


class Access:
    """Finds the visitor of a request.

    With a `secret`, all requests come from a worker, which names the visitor. Without, who can connect has all permissions.
    `of_worker`: a worker has started this console, so the settings are those of its Kafka port.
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
        self._authorizer = authorizer_for(engine, engine.settings) if secret else Authorizer()
        self.hosts = advertised_hosts(engine.settings)
        """Names of this machine that clients know."""
        self.only_here = not secret or is_loopback(engine.settings.http_host)
        """True if only this machine can connect."""
        settings = engine.settings
        self.acls_off = (of_worker or bool(secret)) and not checks_acls(settings, named_listeners(settings))
        """True if the worker checks no ACLs. Without a worker, this is unknown."""
        self.through_worker = bool(secret)
        """True if a worker has passed on each request, so at least that one runs."""
        self.takes_passwords = self.only_here or settings.http_tls or settings.sasl_secrets_without_tls
        """True if a form may send a password. The rule is that for the login of a Kafka user."""

    def visitor(self, request: Request) -> Visitor | None:
        """Return who sent the request, or None if another program than the worker sent it."""
        host = request.client.host if request.client else ""
        session = Session(host, ANONYMOUS, "http")
        barrier = "" if self.acls_off else NEEDS_WORKER  # `redbroker dev` allows each client the same
        if self._secret:
            headers = dict(request.scope["headers"])
            if not compare_digest(headers.get(SECRET, b""), self._secret):
                return None
            session = Session(unquote(headers[HOST].decode()), unquote(headers[PRINCIPAL].decode()), "http")
            barrier = "" if headers.get(KAFKA_LOGIN) == b"1" else NEEDS_KAFKA_LOGIN
        if session.principal == ANONYMOUS and any(name in request.headers for name in FORWARDED):
            barrier = barrier or NEEDS_KAFKA_LOGIN
        return Visitor(session, self._authorizer, self._audit, self._may_change, barrier)


def visitor_headers(secret: str, principal: str, host: str, kafka_login: bool = False) -> list[tuple[bytes, bytes]]:
    """Return the headers that name the visitor."""
    values = {SECRET: secret, PRINCIPAL: quote(principal), HOST: quote(host), KAFKA_LOGIN: str(int(kafka_login))}
    return [(name, value.encode()) for name, value in values.items()]

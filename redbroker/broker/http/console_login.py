"""The login of the console on the HTTP port. Its users have the permissions of Kafka's users, but not the metrics.

    a user sends                                              is
    user and password of a Kafka client                       User:name
    user and password of `http_users_file`                    User:name, unless a Kafka user has this name
    a client certificate in `http_client_subjects`            as on a Kafka listener
    nothing                                                   User:ANONYMOUS

Without a login, a user is accepted only if the HTTP port requires none, and if Kafka clients on the same machines need
none either. So the console shows no message that was protected before.
"""

from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qs

from starlette.responses import PlainTextResponse, RedirectResponse

from redbroker.broker.http.login import Credentials, get_client_host
from redbroker.broker.http.prefix import read_prefix, strip_prefix_from_path
from redbroker.broker.logins.sasl.plain import Plain
from redbroker.broker.session import ANONYMOUS
from redbroker.security.addresses import is_loopback
from redbroker.security.listeners import needs_no_login, parse_listeners
from redbroker.security.principals import NoPrincipalError, PrincipalRules
from redbroker.security.users import find_first_mechanism

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import ASGIApp, Receive, Scope, Send

    from redbroker.broker.http.login import HttpLogin
    from redbroker.engine.metadata.security import Security
    from redbroker.settings.config import Settings


LOGIN_PATH = "/login"
"""Requires a login, also where anonymous users are accepted. `/login?not=alice` requires another user than alice."""
NO_USERS_MESSAGE = (
    "The console requires a login, but no user can log in. fix: set http_users_file. Kafka users can log in, too, if a"
    " listener requires a login and http_tls is set.\n"
)
LOGIN_REQUIRED_MESSAGE = "Log in with the user and password of your Kafka client, or of http_users_file.\n"


class Identity(NamedTuple):
    """Who uses the console."""

    principal: str | None
    """None if the login is missing or wrong."""
    works_at_kafka_port: bool
    """True if the user can be this principal at the Kafka port, too."""


UNIDENTIFIED = Identity(principal=None, works_at_kafka_port=False)
ANONYMOUS_IDENTITY = Identity(ANONYMOUS, works_at_kafka_port=True)


class ConsoleLogin:
    """ASGI middleware that identifies the user of the console, and then calls `console` or rejects the request.

    It passes the result on in `scope["state"]`: `principal` is the user, and `kafka_login` is True if the same
    credentials would also give this principal at the Kafka port.
    """

    def __init__(self, console: ASGIApp, http: HttpLogin, settings: Settings, security: Security) -> None:
        self._console = console
        self._http = http
        self._security = security
        self._accepts_anonymous = http.anonymous and needs_no_login(settings)
        self._principal_rules = PrincipalRules(settings.tls_principal_mapping_rules)
        self._plain = Plain(security)  # its own instance, so that Kafka clients never wait for console logins
        listeners = parse_listeners(settings)
        may_send_passwords = settings.http_tls or is_loopback(settings.http_host) or settings.sasl_secrets_without_tls
        self._accepts_kafka_users = may_send_passwords and any(listener.requires_login for listener in listeners)
        self._kafka_accepts_certificates = any(
            listener.client_auth != "none" and not listener.requires_login for listener in listeners
        )
        self._has_users = self._accepts_kafka_users or http.has_users

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Check the login of a request, then pass it to the console or reject it."""
        with scope["state"]["login"] as cancel_scope:  # it is cancelled if the client disconnects
            responder = await self._choose_responder(scope)
        if not cancel_scope.cancelled_caught:
            await responder(scope, receive, send)

    async def _choose_responder(self, scope: Scope) -> ASGIApp:
        """Identify the user, store that in the state of the request, and return what must answer the request.

        That is the console, a rejection, or at `LOGIN_PATH` a redirect to the first page after a successful login.

        A request for `LOGIN_PATH` never accepts an anonymous user. With `?not=alice`, it does not accept alice either:
        this is how a user switches to another account, although the browser keeps sending the old password.
        """
        credentials = Credentials.from_request(scope)
        principal, works_at_kafka_port = await self._identify(credentials, get_client_host(scope))
        scope["state"]["kafka_login"] = works_at_kafka_port
        if principal is None and credentials.scheme:  # credentials were sent, but are wrong
            await self._http.record_failure(credentials, scope)
        responder: ASGIApp = self._console
        if strip_prefix_from_path(scope) == LOGIN_PATH:
            query = parse_qs(scope["query_string"].decode())
            excluded_user = query.get("not", [""])[0]
            responder = RedirectResponse(f"{read_prefix(scope)}/", status_code=303)
            if principal in (ANONYMOUS, f"User:{excluded_user}"):
                principal = None  # so that the browser asks for a login
        if principal is None:
            responder = self._make_rejection()
        scope["state"]["principal"] = principal
        return responder

    async def _identify(self, credentials: Credentials, host: str) -> Identity:
        """Return who has sent these credentials from the address `host`, or `UNIDENTIFIED` if they are not accepted."""
        if self._accepts_anonymous and not self._has_users:
            # Ignore any credentials: a browser may still send those of another program that once used this port.
            return ANONYMOUS_IDENTITY
        if credentials.scheme == "basic":
            return await self._identify_by_password(credentials, host)
        if credentials.scheme == "certificate" and await self._http.is_valid_user(credentials, host):
            try:
                principal = self._principal_rules.map_to_principal(credentials.user.decode())
            except NoPrincipalError:
                return UNIDENTIFIED
            return Identity(principal, works_at_kafka_port=self._kafka_accepts_certificates)
        has_no_authorization_header = credentials.scheme in ("", "certificate")
        if self._accepts_anonymous and has_no_authorization_header:
            return ANONYMOUS_IDENTITY
        return UNIDENTIFIED

    async def _identify_by_password(self, credentials: Credentials, host: str) -> Identity:
        """Return the user with this name and password, or `UNIDENTIFIED`.

        There are two kinds of user: Kafka users, and those in `http_users_file`. If both have the name, only the Kafka
        user counts. A wrong password is always checked against both kinds, so that the response time does not reveal
        which users exist.
        """
        try:
            name = credentials.user.decode()
            password = credentials.secret.decode()
        except UnicodeDecodeError:
            return UNIDENTIFIED
        mechanism = find_first_mechanism(self._security.users, name)
        is_kafka_user = mechanism is not None
        if not is_kafka_user and await self._http.is_valid_user(credentials, host):
            return Identity(f"User:{name}", works_at_kafka_port=False)
        if self._accepts_kafka_users and await self._plain.verify_password(mechanism, name, password, host):
            return Identity(f"User:{name}", works_at_kafka_port=True)
        if is_kafka_user:
            await self._http.is_valid_user(credentials, host)  # only to take the same time
        return UNIDENTIFIED

    def _make_rejection(self) -> Response:
        """Return the response to a user who must log in: 401, which asks for a password, or 403 if no user exists."""
        if not self._has_users:
            return PlainTextResponse(NO_USERS_MESSAGE, status_code=403)
        headers = {"WWW-Authenticate": 'Basic realm="RedBroker console", charset="UTF-8"'}
        return PlainTextResponse(LOGIN_REQUIRED_MESSAGE, status_code=401, headers=headers)

"""The login of the console on the HTTP port. Visitors have the permissions of Kafka's users, and do not get the metrics.

    a visitor sends                                           is
    user and password of a Kafka client                       User:name
    user and password of `http_users_file`                    User:name, unless a Kafka user has this name
    a client certificate in `http_client_subjects`            as on a Kafka listener
    nothing                                                   User:ANONYMOUS

Without a login, a visitor is accepted only if the HTTP port requires none, and if Kafka clients at the same place need
none either. So the console shows no message that was protected before.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import parse_qs

from starlette.responses import PlainTextResponse, RedirectResponse

from redbroker.broker.http.login import Credentials, host_of
from redbroker.broker.http.prefix import path_of, prefix_of
from redbroker.broker.listeners import named_listeners, needs_no_login
from redbroker.broker.logins.sasl.plain import Plain
from redbroker.broker.session import ANONYMOUS
from redbroker.security.addresses import is_loopback
from redbroker.security.principals import NoPrincipalError, PrincipalRules
from redbroker.security.users import first_mechanism

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import ASGIApp, Receive, Scope, Send

    from redbroker.broker.http.login import HttpLogin
    from redbroker.engine.metadata.security import Security
    from redbroker.settings.config import Settings


LOGIN = "/login"
"""Requires a login, also where anonymous visitors are accepted. `/login?not=alice` requires another user than alice."""
NO_WAY = (
    "The console requires a login, but no user can log in. fix: set http_users_file. Kafka users can log in, too, if a"
    " listener requires a login and http_tls is set.\n"
)
REQUIRED = "Log in with the user and password of your Kafka client, or of http_users_file.\n"
NO_ONE = None, False


class ConsoleLogin:
    """ASGI application that calls `console` with the principal of the visitor in the state of the request.

    `kafka_login` there is True if the visitor can be this principal at the Kafka port, too.
    """

    def __init__(self, console: ASGIApp, http: HttpLogin, settings: Settings, security: Security) -> None:
        self._console = console
        self._http = http
        self._security = security
        self._anonymous = http.anonymous and needs_no_login(settings)
        self._rules = PrincipalRules(settings.tls_principal_mapping_rules)
        self._plain = Plain(security)  # not that of the Kafka port, whose clients must not wait for these logins
        secure = settings.http_tls or is_loopback(settings.http_host) or settings.sasl_secrets_without_tls
        self._kafka_users = secure and any(each.requires_login for each in named_listeners(settings))
        self._kafka_certificates = any(
            each.client_auth != "none" and not each.requires_login for each in named_listeners(settings)
        )
        self._users_exist = self._kafka_users or http.has_people

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        with scope["state"]["login"] as waiting:
            response = await self._response(scope)
        if not waiting.cancelled_caught:  # the visitor is still there
            await response(scope, receive, send)

    async def _response(self, scope: Scope) -> ASGIApp:
        """Return the console, or the response to a visitor who may not use it."""
        login = Credentials.of(scope)
        principal, scope["state"]["kafka_login"] = await self._principal(login, host_of(scope))
        if principal is None and login.scheme:
            await self._http.fail(login, scope)
        response: ASGIApp = self._console
        if path_of(scope) == LOGIN:
            unwanted = "User:" + parse_qs(scope["query_string"].decode()).get("not", [""])[0]
            response = RedirectResponse(f"{prefix_of(scope)}/", 303)
            if principal in (ANONYMOUS, unwanted):
                principal = None
        if principal is None:
            response = self._rejection()
        scope["state"]["principal"] = principal
        return response

    async def _principal(self, login: Credentials, host: str) -> tuple[str | None, bool]:
        """Return the principal, or None if a login is missing or wrong, and whether the Kafka port accepts it, too."""
        if self._anonymous and not self._users_exist:
            return ANONYMOUS, True  # a browser may still send what it knows for another program on this port
        if login.scheme == "basic":
            return await self._user(login, host)
        if login.scheme == "certificate" and await self._http.is_person(login, host):
            try:
                return self._rules.principal(login.user.decode()), self._kafka_certificates
            except NoPrincipalError:
                return NO_ONE
        return (ANONYMOUS, True) if self._anonymous and login.scheme in ("", "certificate") else NO_ONE

    async def _user(self, login: Credentials, host: str) -> tuple[str | None, bool]:
        """Return the principal if the password is right. Every wrong one is compared with both users of this name."""
        try:
            name = login.user.decode()
            password = login.secret.decode()
        except UnicodeDecodeError:
            return NO_ONE
        mechanism = first_mechanism(self._security.users, name)
        if mechanism is None and await self._http.is_person(login, host):
            return f"User:{name}", False
        if self._kafka_users and await self._plain.matches(mechanism, name, password, host):
            return f"User:{name}", True
        if mechanism is not None:
            await self._http.is_person(login, host)
        return NO_ONE

    def _rejection(self) -> Response:
        """Return the response to a visitor who must log in."""
        if not self._users_exist:
            return PlainTextResponse(NO_WAY, 403)
        return PlainTextResponse(
            REQUIRED, 401, {"WWW-Authenticate": 'Basic realm="RedBroker console", charset="UTF-8"'}
        )

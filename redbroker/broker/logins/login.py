"""The logins of clients on listeners that require one.

    ApiVersions        optional
    SaslHandshake      chooses a mechanism
    SaslAuthenticate   proves who the client is, in one or two steps; then the connection has a principal

After version 0 of SaslHandshake, the same steps are bare tokens instead of SaslAuthenticate requests: each frame is a
message of the mechanism, without a Kafka header.

Until the login is complete, the worker reads one request at a time, accepts only these APIs, and closes the connection
after `login_timeout_ms`. A login that fails ends the connection. Requests behind it are dropped.

If `connections_max_reauth_ms` is set, or if the client has a token that expires, the session ends at that time. The
client can log in again before, on the same connection and as the same user (KIP-368).
"""

import asyncio
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.audit import Audit, Event
from redbroker.broker.logins.passwords import FAILURE_S
from redbroker.broker.logins.sasl import Exchange, LoginFailed, SaslMechanism
from redbroker.broker.logins.sasl.plain import Plain
from redbroker.broker.logins.sasl.scram import Scram
from redbroker.broker.session import CloseConnection, Session
from redbroker.security.scram import Mechanism
from redbroker.wire.frame import Buffer, peek_request_header
from redbroker.wire.primitives import MalformedMessage

if TYPE_CHECKING:
    from redbroker.engine.metadata.security import Security
    from redbroker.security.listeners import Listener
    from redbroker.settings.config import Settings


HANDSHAKE_KEY = 17
API_VERSIONS_KEY = 18
AUTHENTICATE_KEY = 36
FRAME_BYTES_MAX = 524_288
"""The largest frame before the client has logged in, as in Kafka (sasl.server.max.receive.size)."""
CLOSE_S = 0.2
"""After a failed or missing login, the connection stays open for this long. Otherwise kafka-python loses the response,
and librdkafka does not report that a login is required."""
RELOGIN_S_MIN = 1.0
"""The shortest time between two logins on one connection (KIP-368)."""
FAILED = "The login failed. Check the mechanism, the user name, and the password or token."


class Logins:
    """The logins of a worker, and the mechanisms that they share."""

    def __init__(self, security: Security, settings: Settings, audit: Audit) -> None:
        self.settings = settings
        self.audit = audit
        mechanisms: list[SaslMechanism] = [Scram(mechanism, security) for mechanism in Mechanism]
        mechanisms.append(Plain(security))
        if settings.oauth_jwks_url or settings.oauth_issuer or settings.oauth_audience:
            from redbroker.broker.logins.sasl.oauthbearer import OAuthBearer  # a slow import, which few workers need

            mechanisms.append(OAuthBearer(settings))
        self.mechanisms = {mechanism.name: mechanism for mechanism in mechanisms}

    async def start(self) -> None:
        """Prepare all mechanisms. Raises `SettingsError`."""
        for mechanism in self.mechanisms.values():
            await mechanism.start()

    async def run(self) -> None:
        """Run the background work of all mechanisms, such as loading keys that were unavailable at the start."""
        await asyncio.gather(*(mechanism.run() for mechanism in self.mechanisms.values()))

    def select_mechanisms(self, listener: Listener) -> dict[str, SaslMechanism]:
        """Return the mechanisms that a listener offers, by name. Without TLS, none may send passwords or tokens."""
        if listener.tls or self.settings.sasl_secrets_without_tls:
            return dict(self.mechanisms)
        return {name: mechanism for name, mechanism in self.mechanisms.items() if not mechanism.sends_secrets}


class Login:
    """The SASL state of one connection: its first login, and later re-authentications (KIP-368).

    `on_success` is called with the new session after each successful login. If `failed` is True, the connection must
    end.
    """

    def __init__(self, logins: Logins, listener: Listener, host: str, on_success: Callable[[Session], None]) -> None:
        self._settings = logins.settings
        self._offered_mechanisms = logins.select_mechanisms(listener)
        self._audit = logins.audit
        self._anonymous_session = Session(host, listener=listener.name)
        self._on_success = on_success
        self._began_s = time.monotonic()
        self._session_ends_s = math.inf
        self._session_mechanism = ""
        self._open_mechanism = ""
        self._open_exchange: Exchange | None = None  # the login that is not complete yet
        self._completed_exchange: Exchange | None = None  # the last complete login
        self.expects_bare_token = False  # the next frame is a message of the mechanism, and not a request
        self.failed = False

    # --- calls of the connection ------------------------------------------------------------------------------

    def check(self, frame: Buffer) -> None:
        """Raise `CloseConnection` if the client must log in before this request. The frame is not decoded yet."""
        if self._completed_exchange is not None:
            return
        try:
            api_key, _, _ = peek_request_header(frame)
        except MalformedMessage as error:
            raise CloseConnection("malformed", str(error)) from None
        if api_key not in (HANDSHAKE_KEY, API_VERSIONS_KEY, AUTHENTICATE_KEY):
            self.failed = True
            raise CloseConnection(
                "no_login", f"API key {api_key} requires a login on the listener {self._anonymous_session.listener}"
            )

    def check_session(self, api_key: int) -> None:
        """Raise `CloseConnection` if the client's login is not valid any more for a request with this API key.

        That is so if the user was deleted or has another password. It is also so if the session has expired, unless the
        request is part of a new login. This is checked when a request begins, because it may have waited since its
        arrival, for example for a quota.
        """
        if self.is_revoked:
            raise CloseConnection("user_changed", "the user was deleted, or has another password")
        if time.monotonic() > self._session_ends_s and api_key not in (HANDSHAKE_KEY, AUTHENTICATE_KEY):
            raise CloseConnection("session_expired", "the session has ended, and the client has not logged in again")

    @property
    def is_valid(self) -> bool:
        """True if the client has logged in, and its session has not ended."""
        return self._completed_exchange is not None and not self.is_revoked and time.monotonic() <= self._session_ends_s

    @property
    def is_overdue(self) -> bool:
        """True if the client has not logged in within `login_timeout_ms`."""
        if self._completed_exchange is not None:
            return False
        return time.monotonic() - self._began_s > self._settings.login_timeout_ms / 1_000

    @property
    def complete(self) -> bool:
        """True if the client has logged in."""
        return self._completed_exchange is not None

    @property
    def is_revoked(self) -> bool:
        """True if the user was deleted, or has another password."""
        return self._completed_exchange is not None and not self._completed_exchange.is_valid()

    # --- calls of the APIs ------------------------------------------------------------------------------------

    @property
    def mechanisms(self) -> list[str]:
        """The names of the mechanisms that the listener offers."""
        return list(self._offered_mechanisms)

    def begin(self, mechanism: str, *, bare_tokens: bool = False) -> ErrorCode:
        """Begin a login with this mechanism, and return the error code for the response to SaslHandshake.

        It is UNSUPPORTED_SASL_MECHANISM if the listener does not offer the mechanism. It is ILLEGAL_SASL_STATE if a
        login is in progress, or if the client has logged in and may not do so again now. Only the first login of a
        connection can use `bare_tokens`, because later ones could not be distinguished from requests.
        """
        now_s = time.monotonic()
        is_relogin = self._completed_exchange is not None
        session_never_ends = self._session_ends_s == math.inf
        if is_relogin and (bare_tokens or session_never_ends or now_s - self._began_s < RELOGIN_S_MIN):
            return ErrorCode.ILLEGAL_SASL_STATE  # as in Kafka, the session continues
        if self._open_exchange is not None:
            self.failed = True
            return ErrorCode.ILLEGAL_SASL_STATE
        if mechanism not in self._offered_mechanisms:
            self._fail(mechanism, "the listener does not offer this mechanism")
            return ErrorCode.UNSUPPORTED_SASL_MECHANISM
        if is_relogin:
            self._began_s = now_s
        self._open_exchange = self._offered_mechanisms[mechanism].begin()
        self._open_exchange.host = self._anonymous_session.host
        self._open_mechanism = mechanism
        self.expects_bare_token = bare_tokens
        return ErrorCode.NONE

    async def authenticate(self, message: bytes) -> tuple[bytes, int]:
        """Do one step of the login. Return the response to the client's message, and the lifetime of the session in ms.

        The lifetime is 0, as in Kafka, if the login needs another step or if the session never expires.

        Raises ILLEGAL_SASL_STATE if no login has begun. Raises SASL_AUTHENTICATION_FAILED if the login fails, but only
        `FAILURE_S` after the message has arrived, so that the response time does not reveal the reason.
        """
        received_s = time.monotonic()
        exchange = self._open_exchange
        if exchange is None:
            self.failed = self._completed_exchange is None  # a client that has already logged in stays connected
            raise KafkaError(ErrorCode.ILLEGAL_SASL_STATE, "SaslAuthenticate must follow SaslHandshake.")
        try:
            response = await exchange.respond(message)
            if exchange.principal is None:
                return response, 0
            return response, self._begin_session(exchange, exchange.principal)
        except LoginFailed as reason:
            self._fail(self._open_mechanism, str(reason), exchange.name)
            await asyncio.sleep(max(0.0, received_s + FAILURE_S - time.monotonic()))
            raise KafkaError(ErrorCode.SASL_AUTHENTICATION_FAILED, FAILED) from None

    def _begin_session(self, exchange: Exchange, principal: str) -> int:
        """Begin the session of a complete login, and call `on_success`. Return its lifetime in ms, or 0 if endless.

        Raises `LoginFailed` if the token has expired, or if the connection had another user or mechanism before.
        """
        previous = self._completed_exchange
        if previous is not None and (
            principal != previous.principal or self._open_mechanism != self._session_mechanism
        ):
            raise LoginFailed("the client changed the user or the mechanism on an open connection")
        lifetime_ms = self._settings.connections_max_reauth_ms or math.inf  # 0 means no limit
        if exchange.expires_s is not None:
            token_lifetime_ms = (exchange.expires_s - time.time()) * 1_000
            lifetime_ms = min(lifetime_ms, token_lifetime_ms)
        if lifetime_ms < 1:
            raise LoginFailed("the token has expired")
        self._session_ends_s = time.monotonic() + lifetime_ms / 1_000
        self._session_mechanism = self._open_mechanism
        self._completed_exchange = exchange
        self._open_exchange = None
        self.expects_bare_token = False
        self._on_success(Session(self._anonymous_session.host, principal, self._anonymous_session.listener))
        return 0 if lifetime_ms == math.inf else int(lifetime_ms)

    def _fail(self, mechanism: str, reason: str, user: str = "") -> None:
        """Write a failed login to the audit log, and set `failed`, so that the connection ends."""
        self.failed = True
        self._audit.record(Event.LOGIN_FAILED, self._anonymous_session, mechanism=mechanism, user=user, reason=reason)

"""The logins of clients on listeners that require one.

    ApiVersions        optional
    SaslHandshake      chooses a mechanism
    SaslAuthenticate   proves who the client is, in one or two steps; then the connection has a principal

Until then, the worker reads one request at a time, accepts only these APIs, and closes the connection after
`login_timeout_ms`. A login that fails ends the connection. Requests behind it are dropped.

If `connections_max_reauth_ms` is set, or if the client has a token that expires, the session ends at that time. The
client can log in again before, on the same connection and as the same user (KIP-368).
"""

from __future__ import annotations

import asyncio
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
from redbroker.wire.frame import Buffer, peek

if TYPE_CHECKING:
    from redbroker.broker.listeners import Listener
    from redbroker.engine.metadata.security import Security
    from redbroker.settings.config import Settings


HANDSHAKE = 17
API_VERSIONS = 18
AUTHENTICATE = 36
FRAME_BYTES_MAX = 524_288
"""The largest frame before the client has logged in, as in Kafka (sasl.server.max.receive.size)."""
CLOSE_S = 0.2
"""After a failed or missing login, the connection stays open for this long. Otherwise kafka-python loses the response,
and librdkafka does not report that a login is required."""
REPEAT_S = 1.0
"""The shortest time between two logins on one connection (KIP-368)."""
FAILED = "The login failed. Check the mechanism, the user name, and the password or token."


class Logins:
    """The logins of a worker, and the mechanisms that they share."""

    def __init__(self, security: Security, settings: Settings, audit: Audit) -> None:
        self.settings = settings
        self.audit = audit
        mechanisms: list[SaslMechanism] = [*(Scram(each, security) for each in Mechanism), Plain(security)]
        if settings.oauth_jwks_url or settings.oauth_issuer or settings.oauth_audience:
            from redbroker.broker.logins.sasl.oauthbearer import OAuthBearer  # a slow import, which few workers need

            mechanisms.append(OAuthBearer(settings))
        self.mechanisms = {mechanism.name: mechanism for mechanism in mechanisms}

    async def start(self) -> None:
        """Prepare all mechanisms. Raises `SettingsError`."""
        for mechanism in self.mechanisms.values():
            await mechanism.start()

    async def run(self) -> None:
        """Do the work of the mechanisms that needs no client."""
        await asyncio.gather(*(mechanism.run() for mechanism in self.mechanisms.values()))

    def offered(self, listener: Listener) -> dict[str, SaslMechanism]:
        """Return the mechanisms of a listener. Without TLS, clients must not send passwords or tokens."""
        secure = listener.tls or self.settings.sasl_secrets_without_tls
        return {name: each for name, each in self.mechanisms.items() if secure or not each.sends_secrets}


class Login:
    """The logins of one connection. `on_success` gets the new session."""

    def __init__(self, logins: Logins, listener: Listener, host: str, on_success: Callable[[Session], None]) -> None:
        self._settings = logins.settings
        self._offered = logins.offered(listener)
        self._audit = logins.audit
        self._anonymous = Session(host, listener=listener.name)
        self._on_success = on_success
        self._began_s = time.monotonic()
        self._ends_s = float("inf")  # of the session
        self._mechanism = ""
        self._next_mechanism = ""
        self._exchange: Exchange | None = None  # the login that is not complete yet
        self._proof: Exchange | None = None  # the last complete login
        self.failed = False

    # --- calls of the connection ------------------------------------------------------------------------------

    def check(self, frame: Buffer) -> None:
        """Raise `CloseConnection` if the client must log in before this request. The frame is not decoded yet."""
        if self._proof is not None:
            return
        key, _, _ = peek(frame)
        if key not in (HANDSHAKE, API_VERSIONS, AUTHENTICATE):
            self.failed = True
            raise CloseConnection(
                "no_login", f"API key {key} requires a login on the listener {self._anonymous.listener}"
            )

    def check_session(self, key: int) -> None:
        """Raise `CloseConnection` if the session has ended. Only a login is still possible.

        Requests may have waited after their arrival, for example for a quota. So the user may be deleted meanwhile.
        """
        if self.revoked:
            raise CloseConnection("user_changed", "the user was deleted, or has another password")
        if time.monotonic() > self._ends_s and key not in (HANDSHAKE, AUTHENTICATE):
            raise CloseConnection("session_expired", "the session has ended, and the client has not logged in again")

    @property
    def valid(self) -> bool:
        """True if the client has logged in, and its session has not ended."""
        return self._proof is not None and not self.revoked and time.monotonic() <= self._ends_s

    @property
    def overdue(self) -> bool:
        """True if the client has not logged in for too long."""
        return self._proof is None and time.monotonic() - self._began_s > self._settings.login_timeout_ms / 1_000

    @property
    def complete(self) -> bool:
        """True if the client has logged in."""
        return self._proof is not None

    @property
    def revoked(self) -> bool:
        """True if the user was deleted, or has another password."""
        return self._proof is not None and not self._proof.valid()

    # --- calls of the APIs ------------------------------------------------------------------------------------

    @property
    def mechanisms(self) -> list[str]:
        """The names of the mechanisms that the listener offers."""
        return list(self._offered)

    def begin(self, mechanism: str) -> ErrorCode:
        """Begin a login. Return UNSUPPORTED_SASL_MECHANISM or ILLEGAL_SASL_STATE if this is not possible."""
        now_s = time.monotonic()
        if self._proof is not None and (self._ends_s == float("inf") or now_s - self._began_s < REPEAT_S):
            return ErrorCode.ILLEGAL_SASL_STATE  # as in Kafka, the session continues
        if self._exchange is not None:
            self.failed = True
            return ErrorCode.ILLEGAL_SASL_STATE
        if mechanism not in self._offered:
            self._fail(mechanism, "the listener does not offer this mechanism")
            return ErrorCode.UNSUPPORTED_SASL_MECHANISM
        if self._proof is not None:
            self._began_s = now_s
        self._next_mechanism, self._exchange = mechanism, self._offered[mechanism].begin()
        self._exchange.host = self._anonymous.host
        return ErrorCode.NONE

    async def authenticate(self, message: bytes) -> tuple[bytes, int]:
        """Return the response to a message of the mechanism, and the lifetime of the session in ms, or 0.

        Raises SASL_AUTHENTICATION_FAILED, always after the same time, and ILLEGAL_SASL_STATE.
        """
        received_s = time.monotonic()
        exchange = self._exchange
        if exchange is None:
            self.failed = self._proof is None
            raise KafkaError(ErrorCode.ILLEGAL_SASL_STATE, "SaslAuthenticate must follow SaslHandshake.")
        try:
            response = await exchange.respond(message)
            if exchange.principal is None:
                return response, 0
            return response, self._succeed(exchange, exchange.principal)
        except LoginFailed as reason:
            self._fail(self._next_mechanism, str(reason), exchange.name)
            await asyncio.sleep(max(0.0, received_s + FAILURE_S - time.monotonic()))
            raise KafkaError(ErrorCode.SASL_AUTHENTICATION_FAILED, FAILED) from None

    def _succeed(self, exchange: Exchange, principal: str) -> int:
        """Begin a session. Return its lifetime in ms, or 0 if it does not end."""
        if self._proof is not None and (self._next_mechanism, principal) != (self._mechanism, self._proof.principal):
            raise LoginFailed("the client changed the user or the mechanism on an open connection")
        lifetimes_ms = [self._settings.connections_max_reauth_ms or float("inf")]
        if exchange.expires_s is not None:
            lifetimes_ms.append((exchange.expires_s - time.time()) * 1_000)
        lifetime_ms = min(lifetimes_ms)
        if lifetime_ms < 1:
            raise LoginFailed("the token has expired")
        self._ends_s = time.monotonic() + lifetime_ms / 1_000
        self._mechanism = self._next_mechanism
        self._proof = exchange
        self._exchange = None
        self._on_success(Session(self._anonymous.host, principal, self._anonymous.listener))
        return 0 if lifetime_ms == float("inf") else int(lifetime_ms)

    def _fail(self, mechanism: str, reason: str, user: str = "") -> None:
        """Record a failed login. The connection ends."""
        self.failed = True
        self._audit.record(Event.LOGIN_FAILED, self._anonymous, mechanism=mechanism, user=user, reason=reason)

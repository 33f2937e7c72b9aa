"""The login of the HTTP port, which protects every path except the two probes.

The console has a login of its own (console_login.py), because its users must not get the metrics.

A client sends a user and password (RFC 7617), a bearer token (RFC 6750) or a certificate. Prometheus can do all three.
The files are read again when they change (login_files.py). While a file is missing, empty or wrong, its logins fail;
they never become unnecessary.

A failed login takes as long as at the Kafka port, and passwords.py slows down those who guess.
"""

import asyncio
import base64
import binascii
import functools
import hashlib
import hmac
import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from starlette.responses import PlainTextResponse

from redbroker.broker.audit import Event
from redbroker.broker.http.login_files import parse_password_hashes, parse_token_digests, verify_password, watch_file
from redbroker.broker.logins.passwords import FAILURE_S, PasswordChecks
from redbroker.broker.session import Session
from redbroker.security.addresses import PROBES, explain_refused_host, is_loopback
from redbroker.security.listeners import list_advertised_hosts
from redbroker.security.principals import NoPrincipalError, read_subject
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from redbroker.broker.audit import Audit
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

METRICS_PATHS = frozenset({"/healthz", "/metrics"})
NO_LOGIN = (
    "The HTTP port has no login, and other machines can connect, so it serves only /livez and /readyz."
    " fix: set http_users_file, http_tokens_file or http_client_subjects, or http_allow_anonymous."
)
HOST_FIX = "fix: use an IP address, localhost or an advertised name; or set a login, or http_allow_anonymous."


class HttpLogin:
    """ASGI middleware that calls `app` only after a login. Raises SettingsError if a file is missing or wrong.

    `console` handles all paths that are not in PROBES and METRICS_PATHS, if it is set. It checks logins itself.
    """

    def __init__(self, app: ASGIApp, settings: Settings, audit: Audit) -> None:
        self.app = app
        self.console: ASGIApp | None = None
        self._audit = audit
        self._users_file = watch_file(settings.http_users_file, "http_users_file", parse_password_hashes)
        self._tokens_file = watch_file(settings.http_tokens_file, "http_tokens_file", parse_token_digests)
        self._subjects = settings.http_client_subjects
        # If a worker neither requires a login nor accepts anonymous clients, it serves only the probes.
        self.required = bool(self._users_file or self._tokens_file or self._subjects)
        self.anonymous = not self.required and (settings.http_allow_anonymous or is_loopback(settings.http_host))
        if self._subjects and not settings.http_tls:
            raise SettingsError("http_client_subjects is set, but clients send certificates only if http_tls is set.")
        if (self._users_file or self._tokens_file) and not (settings.http_tls or is_loopback(settings.http_host)):
            log.warning(
                "Passwords and tokens for the HTTP port can be read on their way, because it does not use TLS."
                " fix: set http_tls, or encrypt the connection outside of the worker."
            )
        self._own_hosts = list_advertised_hosts(settings)
        self._allows_any_host = settings.http_allow_anonymous
        self._password_checks = PasswordChecks(threads=1)
        self._token_checks = PasswordChecks(threads=1)
        self._has_warned = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request: pass it on, or reject it before anything else reads it."""
        if self.console is not None and scope["path"] not in PROBES | METRICS_PATHS:
            await self.console(scope, receive, send)  # it has its own login
            return
        if scope["path"] in PROBES:
            await self.app(scope, receive, send)
            return
        with scope["state"]["login"] as cancel_scope:  # it is cancelled if the client disconnects
            if self.anonymous:
                rejection = self._check_host(scope)
            else:
                rejection = await self._check_login(scope)
        if not cancel_scope.cancelled_caught:
            responder = rejection or self.app
            await responder(scope, receive, send)

    def _check_host(self, scope: Scope) -> PlainTextResponse | None:
        """Return a rejection if the header Host has a name that is not this worker's, or else None.

        This protects a port without a login from DNS rebinding: a foreign web site can point its own name at this
        machine, and so read the port through the browser of a local user.
        """
        if self._allows_any_host:
            return None
        host_header = dict(scope["headers"]).get(b"host", b"")
        refusal = explain_refused_host(host_header, self._own_hosts)
        return PlainTextResponse(f"{refusal} {HOST_FIX}\n", status_code=403) if refusal else None

    async def _check_login(self, scope: Scope) -> PlainTextResponse | None:
        """Return None if the request has a valid login, or else a rejection.

        If no way to log in is set, every request is rejected, and the first one causes a warning.
        """
        if not self.required:
            if not self._has_warned:
                self._has_warned = True
                log.warning(NO_LOGIN)
            return PlainTextResponse(f"{NO_LOGIN}\n", status_code=403)
        credentials = Credentials.from_request(scope)
        if await self._is_valid(credentials, get_client_host(scope)):
            return None
        if credentials.scheme:  # credentials were sent, but are wrong
            await self.record_failure(credentials, scope)
        scheme = "Basic" if self._users_file else "Bearer"
        headers = {"WWW-Authenticate": f'{scheme} realm="redbroker"'}
        return PlainTextResponse("A login is required.\n", status_code=401, headers=headers)

    async def record_failure(self, credentials: Credentials, scope: Scope) -> None:
        """Write a failed login to the audit log, then wait for `FAILURE_S` to slow down guessing."""
        session = Session(get_client_host(scope), listener="http")
        user = credentials.user.decode(errors="replace")
        self._audit.record(Event.LOGIN_FAILED, session, mechanism=credentials.scheme, user=user)
        await asyncio.sleep(FAILURE_S)

    async def _is_valid(self, credentials: Credentials, host: str) -> bool:
        """Return True for a valid token, password or certificate. `host` is the address of the client."""
        if credentials.scheme != "bearer":
            return await self.is_valid_user(credentials, host)
        valid_digests = self._tokens_file.load_current() if self._tokens_file else None
        if not valid_digests:
            return False
        digest = hashlib.sha256(credentials.secret).digest()

        def is_valid_token() -> bool:
            return any(hmac.compare_digest(digest, valid_digest) for valid_digest in valid_digests)

        # `check` caches its result under the stored tokens, so a token is verified again after they have changed.
        stored_digests = b"".join(valid_digests)
        return await self._token_checks.check(stored_digests, credentials.secret, is_valid_token, host)

    @property
    def has_users(self) -> bool:
        """True if people can log in, with a password or a certificate. Tokens do not count: browsers send none."""
        return bool(self._users_file or self._subjects)

    async def is_valid_user(self, credentials: Credentials, host: str) -> bool:
        """Return True for a user of `http_users_file` with its password, or a certificate in `http_client_subjects`."""
        if credentials.scheme == "certificate":
            return credentials.user.decode() in self._subjects
        if credentials.scheme != "basic" or self._users_file is None:
            return False
        hashes = self._users_file.load_current()
        if not hashes:
            return False
        # `check` caches its result under the user's entry in the file, so a changed password is verified again.
        stored_entry = credentials.user + b":" + hashes.get(credentials.user, b"")
        verify = functools.partial(verify_password, hashes, credentials.user, credentials.secret)
        return await self._password_checks.check(stored_entry, credentials.secret, verify, host)


@dataclass(frozen=True)
class Credentials:
    """What a client has sent to log in. `scheme` is basic, bearer, certificate or unknown; empty if it sent none."""

    scheme: str
    user: bytes = b""
    secret: bytes = field(default=b"", repr=False)

    @classmethod
    def from_request(cls, scope: Scope) -> Credentials:
        """Return the credentials in the header Authorization. Without that header, use the client's certificate.

        TLS has already verified the certificate. Its subject becomes the `user`.
        """
        header = dict(scope["headers"]).get(b"authorization", b"")
        scheme, _, value = header.partition(b" ")
        scheme = scheme.lower()
        value = value.strip()
        if scheme == b"basic":
            try:
                user, _, password = base64.b64decode(value, validate=True).partition(b":")
            except binascii.Error:
                user = b""
                password = b""
            return cls("basic", user, password)
        if scheme:
            return cls("bearer" if scheme == b"bearer" else "unknown", secret=value)
        certificate = scope["state"]["certificate"]
        if certificate:
            try:
                return cls("certificate", read_subject(certificate).encode())
            except NoPrincipalError:
                return cls("certificate")
        return cls(scheme="")


def get_client_host(scope: Scope) -> str:
    """Return the IP address of the client, or an empty string if it is unknown."""
    client = scope.get("client")
    return str(client[0]) if client else ""

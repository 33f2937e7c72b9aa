"""The login of the HTTP port, which protects every path except the two probes.

The console has a login of its own (console_login.py), because its visitors must not get the metrics.

A client sends a user and password (RFC 7617), a bearer token (RFC 6750) or a certificate. Prometheus can do all three.
The files are read again when they change. While a file is missing, empty or wrong, its logins fail; they never become
unnecessary.

A failed login takes as long as at the Kafka port, and passwords.py slows down those who guess.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import functools
import hashlib
import hmac
import logging
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Generic, TypeVar

import bcrypt
from starlette.responses import PlainTextResponse

from redbroker.base.files import FileChanges
from redbroker.base.text_files import as_utf8
from redbroker.broker.audit import Event
from redbroker.broker.listeners import advertised_hosts
from redbroker.broker.logins.passwords import FAILURE_S, PasswordChecks
from redbroker.broker.session import Session
from redbroker.security.addresses import PROBES, is_loopback, loopback_refusal
from redbroker.security.principals import NoPrincipalError, subject
from redbroker.settings.config import SettingsError
from redbroker.settings.secret_files import shown

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from redbroker.broker.audit import Audit
    from redbroker.settings.config import Settings


T = TypeVar("T")
log = logging.getLogger("redbroker.broker.http_login")

METRICS = frozenset({"/healthz", "/metrics"})
FILE_BYTES_MAX = 1 << 20
TOKEN_CHARACTERS_MIN = 16
BCRYPT_COST_MAX = 14
"""A check takes about a second then. Each step doubles the time."""
PASSWORD_BYTES_MAX = 72
"""bcrypt ignores what follows, and `htpasswd -B` too."""
NO_LOGIN = (
    "The HTTP port has no login, and other machines can connect, so it serves only /livez and /readyz."
    " fix: set http_users_file, http_tokens_file or http_client_subjects, or http_allow_anonymous."
)
HOST_FIX = "fix: use an IP address, localhost or an advertised name; or set a login, or http_allow_anonymous."


class HttpLogin:
    """ASGI middleware that calls `app` only after a login. Raises SettingsError if a file is missing or wrong.

    `console` handles all paths that are not in PROBES and METRICS, if it is set. It checks logins itself.
    """

    def __init__(self, app: ASGIApp, settings: Settings, audit: Audit) -> None:
        self.app = app
        self.console: ASGIApp | None = None
        self._audit = audit
        self._users = watched(settings.http_users_file, "http_users_file", password_hashes)
        self._tokens = watched(settings.http_tokens_file, "http_tokens_file", token_digests)
        self._subjects = settings.http_client_subjects
        self.required = bool(self._users or self._tokens or self._subjects)
        self.anonymous = not self.required and (settings.http_allow_anonymous or is_loopback(settings.http_host))
        if self._subjects and not settings.http_tls:
            raise SettingsError("http_client_subjects is set, but clients send certificates only if http_tls is set.")
        if (self._users or self._tokens) and not (settings.http_tls or is_loopback(settings.http_host)):
            log.warning(
                "Passwords and tokens for the HTTP port can be read on their way, because it does not use TLS."
                " fix: set http_tls, or encrypt the connection outside of the worker."
            )
        self._hosts = advertised_hosts(settings)
        self._any_host = settings.http_allow_anonymous
        self._passwords = PasswordChecks(1)
        self._tokens_seen = PasswordChecks(1)
        self._warned = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request: pass it on, or reject it before anything else reads it."""
        if self.console is not None and scope["path"] not in PROBES | METRICS:
            await self.console(scope, receive, send)
            return
        if scope["path"] in PROBES:
            await self.app(scope, receive, send)
            return
        with scope["state"]["login"] as waiting:
            rejection = self._foreign(scope) if self.anonymous else await self._rejection(scope)
        if not waiting.cancelled_caught:  # the client is still there
            await (rejection or self.app)(scope, receive, send)

    def _foreign(self, scope: Scope) -> PlainTextResponse | None:
        """Return the response to a request that a page of another web site can have sent, or None."""
        refusal = "" if self._any_host else loopback_refusal(dict(scope["headers"]).get(b"host", b""), self._hosts)
        return PlainTextResponse(f"{refusal} {HOST_FIX}\n", 403) if refusal else None

    async def _rejection(self, scope: Scope) -> PlainTextResponse | None:
        """Return the response to a request without a valid login, or None."""
        if not self.required:
            if not self._warned:
                self._warned = True
                log.warning(NO_LOGIN)
            return PlainTextResponse(f"{NO_LOGIN}\n", 403)
        login = Credentials.of(scope)
        if await self._valid(login, host_of(scope)):
            return None
        if login.scheme:
            await self.fail(login, scope)
        scheme = "Basic" if self._users else "Bearer"
        return PlainTextResponse("A login is required.\n", 401, {"WWW-Authenticate": f'{scheme} realm="redbroker"'})

    async def fail(self, login: Credentials, scope: Scope) -> None:
        """Write a failed login to the audit log, and wait."""
        session = Session(host_of(scope), listener="http")
        self._audit.record(
            Event.LOGIN_FAILED, session, mechanism=login.scheme, user=login.user.decode(errors="replace")
        )
        await asyncio.sleep(FAILURE_S)

    async def _valid(self, login: Credentials, host: str) -> bool:
        if login.scheme == "bearer" and self._tokens and (tokens := self._tokens.current()):
            digest = hashlib.sha256(login.secret).digest()

            def permission() -> bool:
                return any(hmac.compare_digest(digest, each) for each in tokens)

            return await self._tokens_seen.check(b"".join(tokens), login.secret, permission, host)
        return await self.is_person(login, host)

    @property
    def has_people(self) -> bool:
        """True if people can log in. A browser cannot send a token."""
        return bool(self._users or self._subjects)

    async def is_person(self, login: Credentials, host: str) -> bool:
        """Return True for a user with the right password, and for a certificate."""
        if login.scheme == "certificate":
            return login.user.decode() in self._subjects
        if login.scheme == "basic" and self._users and (hashes := self._users.current()):
            stored = login.user + b":" + hashes.get(login.user, b"")
            permission = functools.partial(matches, hashes, login.user, login.secret)
            return await self._passwords.check(stored, login.secret, permission, host)
        return False


@dataclass(frozen=True)
class Credentials:
    """What a client has sent to log in. Without anything, the scheme is empty."""

    scheme: str
    user: bytes = b""
    secret: bytes = field(default=b"", repr=False)

    @classmethod
    def of(cls, scope: Scope) -> Credentials:
        """Return the credentials in the header, or else in the certificate, which TLS has verified."""
        scheme, _, sent = dict(scope["headers"]).get(b"authorization", b"").partition(b" ")
        scheme = scheme.lower()
        sent = sent.strip()
        if scheme == b"basic":
            try:
                user, _, password = base64.b64decode(sent, validate=True).partition(b":")
            except binascii.Error:
                user = b""
                password = b""
            return cls("basic", user, password)
        if scheme:
            return cls("bearer" if scheme == b"bearer" else "unknown", b"", sent)
        certificate = scope["state"]["certificate"]
        if certificate:
            try:
                return cls("certificate", subject(certificate).encode())
            except NoPrincipalError:
                return cls("certificate")
        return cls("")


def host_of(scope: Scope) -> str:
    """Return the address of the client."""
    return str((scope.get("client") or ("",))[0])


def password_hashes(content: bytes) -> dict[bytes, bytes]:
    """Return the bcrypt hashes by user, from lines `user:hash`. Raises ValueError with the number of a wrong line."""
    hashes = {}
    for number, line in lines(content):
        user, _, hashed = (part.strip(b" \t'\"") for part in line.partition(b":"))
        cost = re.fullmatch(rb"\$2[aby]\$(\d\d)\$[./A-Za-z0-9]{53}", hashed)
        if not user or cost is None:
            raise ValueError(f"line {number} is not `user:bcrypt-hash`; fix: write it with `htpasswd -B`.")
        if not 4 <= int(cost[1]) <= BCRYPT_COST_MAX:
            raise ValueError(f"the bcrypt cost in line {number} is not between 4 and {BCRYPT_COST_MAX}.")
        hashes[user] = hashed
    if not hashes:
        raise ValueError("it contains no user; fix: add one with `htpasswd -B`.")
    return hashes


def matches(hashes: dict[bytes, bytes], user: bytes, password: bytes) -> bool:
    """Return True if the user has this password. For an unknown user, this takes as long as for one of the users."""
    hashed = hashes.get(user)
    decoy = list(hashes.values())[hash(user) % len(hashes)]
    return bcrypt.checkpw(password[:PASSWORD_BYTES_MAX], hashed or decoy) and hashed is not None


def token_digests(content: bytes) -> list[bytes]:
    """Return the SHA-256 of each token, one per line. Raises ValueError with the number of a line that is too short.

    A line can also have quotes, `Bearer` or a comment. Clients that read the same file may send these, too.
    """
    found = []
    for number, line in lines(content):
        token = re.sub(rb"(?i)^(authorization:)?\s*bearer\s+|(?<!\s)\s+#.*", b"", line).strip(b"'\"")
        if len(token) < TOKEN_CHARACTERS_MIN:
            raise ValueError(
                f"the token in line {number} has fewer than {TOKEN_CHARACTERS_MIN} characters;"
                " fix: create one with `openssl rand -hex 32`."
            )
        found += [hashlib.sha256(each).digest() for each in (token, line)]
    if not found:
        raise ValueError("it contains no token; fix: create one with `openssl rand -hex 32`.")
    return found


def lines(content: bytes) -> list[tuple[int, bytes]]:
    """Return the lines with their numbers, without empty lines and comments."""
    stripped = enumerate((line.strip() for line in as_utf8(content).splitlines()), 1)
    return [(number, line) for number, line in stripped if line and not line.startswith(b"#")]


class WatchedFile(Generic[T]):
    """The parsed content of a file, which is read again when it changes. `parse` raises ValueError."""

    def __init__(self, path: Path, setting: str, parse: Callable[[bytes], T]) -> None:
        self._path = path
        self._setting = setting
        self._parse = parse
        self._changes = FileChanges(path)
        self._value: T | None = self._read()

    def current(self) -> T | None:
        """Return the content. It is None, and the log has the reason, while the file is missing or wrong."""
        if self._changes.found():
            self._value = None
            try:
                self._value = self._read()
                log.info("%s has changed and was read again.", self._setting)
            except SettingsError as error:
                log.error("Its logins fail now: %s", error)
        return self._value

    def _read(self) -> T:
        try:
            with self._path.open("rb") as file:
                return self._parse(file.read(FILE_BYTES_MAX))
        except OSError as error:
            reason = f"it cannot be read: {error.strerror}."
        except ValueError as error:
            reason = str(error)
        name = shown(self._setting, self._path)
        raise SettingsError(f"{self._setting}{name and f' = {name!r}'} is wrong: {reason}")


def watched(path: Path | None, setting: str, parse: Callable[[bytes], T]) -> WatchedFile[T] | None:
    """Return the file of a setting, or None if the setting is unset."""
    return None if path is None else WatchedFile(path, setting, parse)

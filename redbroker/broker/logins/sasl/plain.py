"""Logins with PLAIN: the client sends its password, and the worker compares it with the SCRAM credentials."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.broker.logins.passwords import PasswordChecks
from redbroker.broker.logins.sasl import Exchange, LoginFailed, SaslMechanism
from redbroker.security.scram import Mechanism, decoy, likely_form, matches
from redbroker.security.users import Forms, field_of, find, first_mechanism

if TYPE_CHECKING:
    from redbroker.engine.metadata.security import Security


THREADS = 2
MESSAGE_BYTES_MAX = 8_192


class Plain(SaslMechanism):
    """The mechanism PLAIN (RFC 4616)."""

    name = "PLAIN"

    def __init__(self, security: Security) -> None:
        self.security = security
        self._passwords = PasswordChecks(THREADS)
        self._forms = Forms()

    def begin(self) -> Exchange:
        """Return a new login."""
        return PlainExchange(self)

    async def matches(self, mechanism: Mechanism | None, name: str, password: str, host: str = "") -> bool:
        """Return True if the user exists and has this password. An unknown user costs the same work as others.

        Many logins at once would otherwise show the difference, because they wait for the threads.
        """
        users = self.security.users
        secret = self.security.secret
        form = likely_form(self._forms.of(users), secret, name)
        used = mechanism or form.mechanism
        known = find(users, used, name)
        unknown = decoy(form, secret, name)
        credential = known or unknown

        def permission() -> bool:
            return matches(used, credential, password) and known is not None

        return await self._passwords.check(credential.stored_key, password.encode(), permission, host)


class PlainExchange(Exchange):
    """One login in one step."""

    def __init__(self, plain: Plain) -> None:
        self._plain = plain
        self._field = ""
        self._stored: bytes | None = None

    async def respond(self, message: bytes) -> bytes:
        """Return nothing if the password is right. The message is `[user] NUL user NUL password`."""
        if len(message) > MESSAGE_BYTES_MAX:
            raise LoginFailed("the message is too long")
        try:
            requested, self.name, password = message.decode().split("\0")
        except ValueError:  # also if it is not UTF-8
            raise LoginFailed("the message is malformed") from None
        if not self.name or not password:
            raise LoginFailed("the user name or the password is empty")
        if requested not in ("", self.name):
            raise LoginFailed("the client requests the permissions of another user")
        users = self._plain.security.users
        mechanism = first_mechanism(users, self.name)
        self._field = field_of(mechanism or Mechanism.SCRAM_SHA_256, self.name)
        self._stored = users.get(self._field)
        if not await self._plain.matches(mechanism, self.name, password, self.host):
            raise LoginFailed("the password is wrong" if mechanism else "there is no such user")
        if not self.valid():
            raise LoginFailed("the user was changed during the login")
        self.principal = f"User:{self.name}"
        return b""

    def valid(self) -> bool:
        """Return False if the user was deleted or has another password."""
        return self._plain.security.users.get(self._field) == self._stored

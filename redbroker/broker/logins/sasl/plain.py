"""Logins with PLAIN: the client sends its password, and the worker compares it with the SCRAM credentials."""

from typing import TYPE_CHECKING

from redbroker.broker.logins.passwords import PasswordChecks
from redbroker.broker.logins.sasl import Exchange, LoginFailed, SaslMechanism
from redbroker.security.scram import Mechanism, choose_decoy_form, make_decoy, password_matches
from redbroker.security.users import FormCounter, find_credential, find_first_mechanism, make_user_field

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
        self._form_counter = FormCounter()

    def begin(self) -> Exchange:
        """Return a new login."""
        return PlainExchange(self)

    async def verify_password(self, mechanism: Mechanism | None, name: str, password: str, host: str = "") -> bool:
        """Return True if the user exists and has this password.

        `mechanism` is the SCRAM mechanism of the user's stored credential, or None for an unknown user. An unknown user
        is checked against a made-up credential (a decoy), which costs the same work. A fixed delay would not be enough:
        with many logins at once, the wait for the threads would reveal which users exist.
        """
        users = self.security.users
        secret = self.security.secret
        # The form is the mechanism, iterations and kind of salt. A decoy imitates the form of real credentials.
        decoy_form = choose_decoy_form(self._form_counter.count(users), secret, name)
        checked_mechanism = mechanism or decoy_form.mechanism
        real_credential = find_credential(users, checked_mechanism, name)
        decoy = make_decoy(decoy_form, secret, name)
        credential = real_credential or decoy

        def verify() -> bool:
            return password_matches(checked_mechanism, credential, password) and real_credential is not None

        return await self._passwords.check(credential.stored_key, password.encode(), verify, host)


class PlainExchange(Exchange):
    """One login in one step."""

    def __init__(self, plain: Plain) -> None:
        self._plain = plain
        self._credential_field = ""
        self._credential_at_login: bytes | None = None

    async def respond(self, message: bytes) -> bytes:
        """Check the password in the message `[user] NUL user NUL password`, set the principal, and return no bytes.

        Raises `LoginFailed` if the message is malformed or the password is wrong.
        """
        if len(message) > MESSAGE_BYTES_MAX:
            raise LoginFailed("the message is too long")
        try:
            requested_name, self.name, password = message.decode().split("\0")
        except ValueError:  # also if it is not UTF-8
            raise LoginFailed("the message is malformed") from None
        if not self.name or not password:
            raise LoginFailed("the user name or the password is empty")
        if requested_name not in ("", self.name):
            raise LoginFailed("the client requests the permissions of another user")
        users = self._plain.security.users
        mechanism = find_first_mechanism(users, self.name)
        # Remember the stored credential, so that `is_valid` can notice when it changes.
        self._credential_field = make_user_field(mechanism or Mechanism.SCRAM_SHA_256, self.name)
        self._credential_at_login = users.get(self._credential_field)
        if not await self._plain.verify_password(mechanism, self.name, password, self.host):
            raise LoginFailed("the password is wrong" if mechanism else "there is no such user")
        if not self.is_valid():
            raise LoginFailed("the user was changed during the login")
        self.principal = f"User:{self.name}"
        return b""

    def is_valid(self) -> bool:
        """Return False if the user was deleted or has another password."""
        return self._plain.security.users.get(self._credential_field) == self._credential_at_login

"""Logins with SCRAM-SHA-256 and SCRAM-SHA-512."""

from typing import TYPE_CHECKING

from redbroker.broker.logins.sasl import Exchange, LoginFailed, SaslMechanism
from redbroker.security.scram import CredentialForm, Mechanism, ScramCredential, ScramError, ScramServer
from redbroker.security.users import FormCounter, find_credential, make_user_field

if TYPE_CHECKING:
    from collections.abc import Mapping

    from redbroker.engine.metadata.security import Security


class Scram(SaslMechanism):
    """The SASL mechanism SCRAM-SHA-256 or SCRAM-SHA-512. The client proves its password without sending it."""

    sends_secrets = False

    def __init__(self, mechanism: Mechanism, security: Security) -> None:
        self.name = mechanism.sasl_name
        self._mechanism = mechanism
        self._security = security
        self._form_counter = FormCounter()

    def begin(self) -> Exchange:
        """Return a new login."""
        forms = self._form_counter.count(self._security.users, self._mechanism)
        return ScramExchange(self._mechanism, self._security, forms)


class ScramExchange(Exchange):
    """One SCRAM login, which has two steps.

    `forms` counts the stored credentials by their iterations and kind of salt. An unknown user gets a made-up
    credential that looks like these, so that clients cannot find out which users exist.
    """

    def __init__(self, mechanism: Mechanism, security: Security, forms: Mapping[CredentialForm, int]) -> None:
        self._mechanism = mechanism
        self._security = security
        self._server = ScramServer(mechanism, self._find_credential, security.secret, forms=forms)
        self._credential_field = ""
        self._credential_at_login: bytes | None = None

    async def respond(self, message: bytes) -> bytes:
        """Answer the first message with the salt, and the second with the server's signature. That sets the principal.

        Raises `LoginFailed` if the proof is wrong, or if the user was changed between the two messages.
        """
        try:
            if not self.name:  # this is the first message
                response = self._server.respond_to_first(message)
                self.name = self._server.name
                self._credential_field = make_user_field(self._mechanism, self.name)
                self._credential_at_login = self._security.users.get(self._credential_field)
                return response
            response = self._server.respond_to_final(message)
        except ScramError as error:
            raise LoginFailed(str(error)) from None
        if not self.is_valid():
            raise LoginFailed("the user was changed during the login")
        self.principal = f"User:{self.name}"
        return response

    def is_valid(self) -> bool:
        """Return False if the user was deleted, or has another password for this mechanism."""
        return self._security.users.get(self._credential_field) == self._credential_at_login

    def _find_credential(self, name: str) -> ScramCredential | None:
        return find_credential(self._security.users, self._mechanism, name)

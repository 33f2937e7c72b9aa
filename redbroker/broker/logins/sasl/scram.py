"""Logins with SCRAM-SHA-256 and SCRAM-SHA-512."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.broker.logins.sasl import Exchange, LoginFailed, SaslMechanism
from redbroker.security.scram import Form, Mechanism, ScramCredential, ScramError, ScramServer
from redbroker.security.users import Forms, field_of, find

if TYPE_CHECKING:
    from collections.abc import Mapping

    from redbroker.engine.metadata.security import Security


class Scram(SaslMechanism):
    """One of the two mechanisms."""

    sends_secrets = False

    def __init__(self, mechanism: Mechanism, security: Security) -> None:
        self.name = mechanism.sasl_name
        self._mechanism = mechanism
        self._security = security
        self._forms = Forms()

    def begin(self) -> Exchange:
        """Return a new login."""
        forms = self._forms.of(self._security.users, self._mechanism)
        return ScramExchange(self._mechanism, self._security, forms)


class ScramExchange(Exchange):
    """One login in two steps."""

    def __init__(self, mechanism: Mechanism, security: Security, forms: Mapping[Form, int]) -> None:
        self._mechanism = mechanism
        self._security = security
        self._server = ScramServer(mechanism, self._find, security.secret, forms=forms)
        self._field = ""
        self._stored: bytes | None = None

    async def respond(self, message: bytes) -> bytes:
        """Return the salt, then the signature of the server."""
        try:
            if not self.name:
                response = self._server.first(message)
                self.name = self._server.name
                self._field = field_of(self._mechanism, self.name)
                self._stored = self._security.users.get(self._field)
                return response
            response = self._server.final(message)
        except ScramError as error:
            raise LoginFailed(str(error)) from None
        if not self.valid():
            raise LoginFailed("the user was changed during the login")
        self.principal = f"User:{self.name}"
        return response

    def valid(self) -> bool:
        """Return False if the user was deleted, or has another password for this mechanism."""
        return self._security.users.get(self._field) == self._stored

    def _find(self, name: str) -> ScramCredential | None:
        return find(self._security.users, self._mechanism, name)

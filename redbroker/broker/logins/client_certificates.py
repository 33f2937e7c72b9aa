"""The principals of clients that have a certificate instead of a login."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.broker.audit import Audit, Event
from redbroker.broker.session import CloseConnection, Session
from redbroker.security.principals import NoPrincipalError, PrincipalRules, subject

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


class ClientCertificates:
    """Maps certificates to principals. Raises `SettingsError` if `tls_principal_mapping_rules` has a wrong rule."""

    def __init__(self, settings: Settings, audit: Audit) -> None:
        self._rules = PrincipalRules(settings.tls_principal_mapping_rules)
        self._audit = audit

    def session(self, anonymous: Session, certificate: bytes | None) -> Session:
        """Return the session of a client with this certificate (DER), which TLS has already verified.

        A client without a certificate stays anonymous. Raises `CloseConnection` if a certificate has no principal.
        """
        if certificate is None:
            return anonymous
        name = ""
        try:
            name = subject(certificate)
            return Session(anonymous.host, self._rules.principal(name), anonymous.listener)
        except NoPrincipalError as reason:
            self._audit.record(Event.LOGIN_FAILED, anonymous, mechanism="TLS", user=name, reason=str(reason))
            raise CloseConnection("no_principal", str(reason)) from None

"""The principals of clients that have a certificate instead of a login."""

from typing import TYPE_CHECKING

from redbroker.broker.audit import Audit, Event
from redbroker.broker.session import CloseConnection, Session
from redbroker.security.principals import NoPrincipalError, PrincipalRules, read_subject

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


class ClientCertificates:
    """Maps certificates to principals. Raises `SettingsError` if `tls_principal_mapping_rules` has a wrong rule."""

    def __init__(self, settings: Settings, audit: Audit) -> None:
        self._rules = PrincipalRules(settings.tls_principal_mapping_rules)
        self._audit = audit

    def create_session(self, anonymous: Session, certificate: bytes | None) -> Session:
        """Return the session of a client with this certificate (DER), which TLS has already verified.

        A client without a certificate keeps its `anonymous` session. If a certificate has no principal, write a failed
        login to the audit log, and raise `CloseConnection`.
        """
        if certificate is None:
            return anonymous
        subject = ""
        try:
            subject = read_subject(certificate)
            principal = self._rules.map_to_principal(subject)
        except NoPrincipalError as error:
            self._audit.record(Event.LOGIN_FAILED, anonymous, mechanism="TLS", user=subject, reason=str(error))
            raise CloseConnection("no_principal", str(error)) from None
        return Session(anonymous.host, principal, anonymous.listener)

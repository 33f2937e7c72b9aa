"""The certificate of the listeners with TLS: checked when the worker starts, and replaced without a restart.

The files are compared every `CHECK_S`. After a change, new connections use the new certificate; open ones continue. If
the new files cannot be used, for example because only one of them is written yet, the last good certificate stays.
"""

import logging
import ssl
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import anyio

from redbroker.base.files import FileChanges
from redbroker.base.periodic import repeat
from redbroker.settings.config import SettingsError
from redbroker.settings.pem import is_valid_for_host, load_certificate_and_key, read_certificates

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

    from redbroker.security.listeners import Listener
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

CHECK_S = 5.0
CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""For TLS 1.2. Those of TLS 1.3 are all good."""
VERIFY_MODES = {"none": ssl.CERT_NONE, "requested": ssl.CERT_OPTIONAL, "required": ssl.CERT_REQUIRED}


class Certificates:
    """The current certificate. The constructor raises `SettingsError` if the files cannot be used."""

    def __init__(self, settings: Settings, listeners: Iterable[Listener]) -> None:
        self._listeners = [listener for listener in listeners if listener.tls]
        if settings.tls_cert_file is None:
            raise SettingsError(
                f"Listener {self._listeners[0].name} uses TLS, but tls_cert_file is not set; fix: set it to a PEM file"
                " with the certificate of this worker."
            )
        client_auth_listeners = [listener for listener in self._listeners if listener.client_auth != "none"]
        if client_auth_listeners and settings.tls_client_ca_file is None:
            raise SettingsError(
                f"Listener {client_auth_listeners[0].name} asks for client certificates, but tls_client_ca_file is"
                " not set; fix: set it to a PEM file with the CA certificates that sign them."
            )
        self._cert_file = settings.tls_cert_file
        self._key_file = settings.tls_key_file or settings.tls_cert_file
        self._ca_file = settings.tls_client_ca_file if client_auth_listeners else None
        self._changes = FileChanges(self._cert_file, self._key_file, self._ca_file)
        self._contexts, self.ends_s = self._load()  # `ends_s`: when the certificate expires, in Unix time

    def get_context(self, listener: Listener) -> ssl.SSLContext:
        """Return the context for the next connection of a listener."""
        return self._contexts[listener.client_auth]

    async def run(self) -> None:
        """Replace the certificate when its files change. Never returns."""
        await repeat("The check of the TLS files", lambda: anyio.to_thread.run_sync(self.reload_if_changed), CHECK_S)

    def reload_if_changed(self) -> None:
        """Load the files again if they have changed. If they are unusable, log that once, and keep the certificate."""
        if not self._changes.detect_change():
            return
        try:
            self._contexts, self.ends_s = self._load()
        except Exception as error:  # also an unexpected one: a strange certificate must not stop the worker
            log.error("The changed TLS files cannot be used, so the last certificate stays in use. %s", error)
        else:
            log.info(
                "New connections use the changed TLS files. %s ends on %s.", self._cert_file, self._format_expiry_date()
            )

    # --- private ----------------------------------------------------------------------------------------------

    def _format_expiry_date(self) -> str:
        return f"{datetime.fromtimestamp(self.ends_s, UTC):%Y-%m-%d}"

    def _load(self) -> tuple[dict[str, ssl.SSLContext], float]:
        """Read the files. Return a context for each `client_auth`, and the Unix time at which the certificate ends.

        Raises `SettingsError` if they cannot be used. Warns if the certificate is not for an advertised name.
        """
        certificates = read_certificates("tls_cert_file", self._cert_file)
        worker_certificate = certificates[0]
        check_dates(worker_certificate, self._cert_file)
        check_order(certificates, self._cert_file)
        if self._ca_file is not None:
            read_certificates("tls_client_ca_file", self._ca_file)
        for listener in self._listeners:
            host, _ = listener.get_advertised_address(bound_port=0)
            if not is_valid_for_host(worker_certificate, host):
                log.warning(
                    "The certificate in tls_cert_file is not valid for %s, the advertised name of listener %s, so"
                    " clients reject it. fix: issue it for this name (subjectAltName), or advertise another one.",
                    host,
                    listener.name,
                )
        contexts = {listener.client_auth: self._create_context(listener.client_auth) for listener in self._listeners}
        return contexts, worker_certificate.not_valid_after_utc.timestamp()

    def _create_context(self, client_auth: str) -> ssl.SSLContext:
        """Return a new TLS context for listeners whose `client_auth` is none, requested or required.

        Each reload of the files needs a new context, because an existing one would keep trusting CA certificates that
        were removed from the file.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(CIPHERS)
        context.options |= ssl.OP_NO_RENEGOTIATION
        load_certificate_and_key(context, prefix="", cert_file=self._cert_file, key_file=self._key_file)
        if client_auth != "none":
            try:
                context.load_verify_locations(self._ca_file)
            except OSError as error:
                raise SettingsError(f"tls_client_ca_file cannot be used: {error}.") from None
            context.verify_mode = VERIFY_MODES[client_auth]
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust every certificate in the file, as Java does
            context.options |= ssl.OP_NO_TICKET  # a resumed session would skip the check of the client certificate
            context.num_tickets = 0
        return context


def check_dates(certificate: Certificate, file: Path) -> None:
    """Raise `SettingsError` if the certificate is not valid now."""
    now = datetime.now(UTC)
    if now >= certificate.not_valid_after_utc:
        raise SettingsError(
            f"tls_cert_file: the certificate in {file} has expired on {certificate.not_valid_after_utc:%Y-%m-%d};"
            " fix: renew it."
        )
    if now < certificate.not_valid_before_utc:
        raise SettingsError(
            f"tls_cert_file: the certificate in {file} is not valid before {certificate.not_valid_before_utc};"
            " fix: check the clock of this machine."
        )


def check_order(certificates: list[Certificate], file: Path) -> None:
    """Raise `SettingsError` if a certificate is not followed by the one that has signed it."""
    for certificate, signer in pairwise(certificates):
        if certificate.issuer != signer.subject:
            raise SettingsError(
                f"tls_cert_file: the certificates in {file} are in the wrong order; fix: write that of this worker"
                " first, then the one that has signed it, and so on."
            )

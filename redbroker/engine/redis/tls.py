"""The TLS settings for Redis. A changed file is used for the next connection, so a new certificate needs no restart.

Some clusters and Sentinels report the IP addresses of their servers, but the certificates only have names. Then the
certificate must be valid for a host of `storage_url`.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode
from redbroker.base.files import FileChanges
from redbroker.engine.storage import StorageError
from redbroker.settings.config import SettingsError
from redbroker.settings.pem import client_context, load_own

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

UNKNOWN_SIGNERS = (18, 19, 20, 21)
"""OpenSSL's codes for a certificate whose signer is not trusted."""


def fix_of(error: Exception) -> str:
    """Return which setting to change after a failed TLS handshake, as the end of a sentence; or an empty string."""
    if isinstance(error, ConnectionResetError):  # only without TLS
        return "; if Redis uses TLS, storage_url must begin with rediss"
    if isinstance(error, ssl.SSLCertVerificationError):
        is_unknown = error.verify_code in UNKNOWN_SIGNERS
        return "; fix: set storage_tls_ca_file to the CA certificates of Redis" if is_unknown else ""
    if not isinstance(error, ssl.SSLError):
        return ""
    if "UNKNOWN_CA" in (error.reason or ""):
        return "; Redis does not trust the signer of storage_tls_cert_file"
    if (error.reason or "").endswith(("CERTIFICATE_REQUIRED", "HANDSHAKE_FAILURE")):
        return "; fix: set storage_tls_cert_file and storage_tls_key_file if Redis needs a client certificate"
    return ""


class StorageTls:
    """The settings `storage_tls_*` and their files. The constructor raises `StorageError` if a file is unusable."""

    def __init__(self, settings: Settings, hosts: Sequence[str] = ()) -> None:
        self._hosts = hosts
        self._valid_for: tuple[str, ...] = ()  # a host for which the certificate of another server is valid
        self._ca, self._cert = settings.storage_tls_ca_file, settings.storage_tls_cert_file
        self._key, self._verify = settings.storage_tls_key_file, settings.storage_tls_verify
        self._changes = FileChanges(self._ca, self._cert, self._key)
        self._context = self._load()

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection. If changed files are unusable, it has the last good ones."""
        if self._changes.found():
            try:
                self._context = self._load()
            except StorageError as error:
                log.error("The last certificates for Redis stay in use. %s", error.message)
        return self._context

    def names_of(self, host: str) -> list[str]:
        """The names for which the certificate of a server may be valid, the most likely one first."""
        return [host] if host in self._hosts else list(dict.fromkeys((*self._valid_for, host, *self._hosts)))

    def remember(self, host: str, name: str) -> None:
        """The certificate of `host` is valid for `name`. Those of other servers probably are, too."""
        if host not in self._hosts:
            self._valid_for = (name,)

    def _load(self) -> ssl.SSLContext:
        try:
            context = client_context("storage_tls_ca_file", self._ca)
            if self._cert is not None:
                load_own(context, "storage_", self._cert, self._key)
        except SettingsError as error:
            raise StorageError(ErrorCode.INVALID_CONFIG, str(error)) from None
        if not self._verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context

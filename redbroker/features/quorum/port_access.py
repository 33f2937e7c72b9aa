"""What protects a voter's port: its certificate, and the password of the voters.

Changed files are used for the next connection, so new certificates and passwords need no restart.
"""

import hmac
import logging
import ssl
from pathlib import Path

from redbroker.base.files import FileChanges
from redbroker.engine.redis.target import Access
from redbroker.engine.redis.url_options import build_url_error
from redbroker.engine.storage import StorageError
from redbroker.settings.config import SettingsError
from redbroker.settings.pem import load_certificate_and_key

log = logging.getLogger(__name__)


class PortAccess:
    """The password and the TLS certificate of a voter's port. `access` is what the other voters use to log in.

    The constructor raises `StorageError` if a file is unusable. If a file becomes unusable later, its last good content
    stays in use.
    """

    def __init__(self, access: Access, cert_file: Path | None = None, key_file: Path | None = None) -> None:
        self._access = access
        self._cert_file = cert_file
        self._key_file = key_file
        self._changes = FileChanges(access.password_file, cert_file, key_file)
        self._load()

    def refresh(self) -> None:
        """Load the files again if they have changed."""
        if self._changes.detect_change():
            try:
                self._load()
            except StorageError as error:
                log.error("The last password and certificate stay in use. %s", error.message)

    def _load(self) -> None:
        """Load the certificate and the password. If either raises `StorageError`, neither changes."""
        tls = self._load_certificate() if self._access.tls else None
        self._password = self._access.read_password()
        self.tls = tls

    def _load_certificate(self) -> ssl.SSLContext:
        """Return the TLS context of the port. Raises `StorageError` if the certificate is missing or unusable."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.options |= ssl.OP_NO_RENEGOTIATION
        if self._cert_file is None:
            raise build_url_error("storage_url begins with rediss, so voters use TLS; fix: set tls_cert_file.")
        try:
            load_certificate_and_key(context, prefix="", cert_file=self._cert_file, key_file=self._key_file)
        except SettingsError as error:
            raise build_url_error(str(error)) from None
        return context

    @property
    def open_to_anyone(self) -> bool:
        """Whether clients need no password."""
        return not self._password

    def accepts(self, password: bytes) -> bool:
        """Return whether this is the password of the voters. The comparison takes constant time."""
        return hmac.compare_digest(password, self._password)

"""Loads the PEM files of settings: certificates and private keys. Errors name the setting, and never show a key."""

import ipaddress
import ssl
from pathlib import Path
from typing import TYPE_CHECKING

from redbroker.base.text_files import NotUtf8Error, decode_text
from redbroker.settings.config import SettingsError
from redbroker.settings.secret_files import format_path_unless_secret

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


def create_client_context(setting: str, ca_file: Path | None) -> ssl.SSLContext:
    """Return a TLS context for connections to servers that the CAs in `ca_file` have signed (None: the system's).

    With `ca_file`, it checks the signer, the name and the dates. By default, Python would also demand the
    exact form of RFC 5280, which many private CAs do not follow, such as that of Memorystore.

    Raises a `SettingsError` that names `setting` if the file cannot be used.
    """
    if ca_file is None:
        return ssl.create_default_context()
    try:
        context = ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        _require_text_file(setting, ca_file)
        raise SettingsError(f"{setting} cannot be used: {error}; fix: name a PEM file with certificates.") from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def load_certificate_and_key(
    context: ssl.SSLContext, prefix: str, cert_file: Path, key_file: Path | None, password: str = ""
) -> None:
    """Load this process's certificate and private key into a TLS context. Without `key_file`, both are in `cert_file`.

    Raises a `SettingsError` that names the setting `PREFIXtls_cert_file` or `PREFIXtls_key_file`.
    """
    cert_setting = f"{prefix}tls_cert_file"
    key_setting = f"{prefix}tls_key_file"
    try:
        context.load_cert_chain(cert_file, key_file, password=password)  # with None, OpenSSL would ask for a password
    except OSError as error:
        _require_text_file(cert_setting, cert_file)
        if key_file:
            _require_text_file(key_setting, key_file)
        raise SettingsError(
            f"{cert_setting} or {key_setting} cannot be used: {error}; fix: name PEM files with a certificate and its"
            " own private key, which is not encrypted."
        ) from None


def read_certificates(setting: str, file: Path) -> list[Certificate]:
    """Return the certificates of a PEM file, at least one. Raises `SettingsError`."""
    from cryptography.x509 import load_pem_x509_certificates  # slow, and only needed with TLS

    try:
        return load_pem_x509_certificates(file.read_bytes())
    except OSError, ValueError:
        _require_text_file(setting, file)
        raise SettingsError(f"{setting}: {file} has no valid certificate in PEM format.") from None


def _require_text_file(setting: str, file: Path) -> None:
    """Raise `SettingsError` if a PEM file that has failed to load cannot be read, or is not UTF-8.

    The errors of OpenSSL name neither the file nor its encoding.
    """
    try:
        decode_text(file.read_bytes())
    except OSError as error:
        # Any PEM file can have a private key, and some users set its content instead of its path.
        name = format_path_unless_secret("key_file", file) or "the file"
        raise SettingsError(f"{setting}: {name} cannot be read: {error.strerror}.") from None
    except NotUtf8Error:
        raise SettingsError(f"{setting}: {file} is not UTF-8; fix: save it as UTF-8, in PEM format.") from None


def is_valid_for_host(certificate: Certificate, host: str) -> bool:
    """Return True if clients accept the certificate for this name or address (RFC 6125)."""
    from cryptography.x509 import DNSName, ExtensionNotFound, IPAddress, SubjectAlternativeName

    try:
        names = certificate.extensions.get_extension_for_class(SubjectAlternativeName).value
    except ExtensionNotFound:
        return False
    try:
        return ipaddress.ip_address(host) in names.get_values_for_type(IPAddress)
    except ValueError:  # `host` is a DNS name, not an IP address
        host = host.lower().rstrip(".")
    dns_names = {name.lower() for name in names.get_values_for_type(DNSName)}
    parent_domain = host.partition(".")[2]
    return host in dns_names or f"*.{parent_domain}" in dns_names

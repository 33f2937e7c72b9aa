"""Loads the PEM files of settings: certificates and private keys.

Errors name the setting and the cause. Those of OpenSSL do not, and it would ask for the passphrase of a key.
"""

import ipaddress
import ssl
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from redbroker.base.text_files import to_utf8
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
    try:
        context = ssl.create_default_context(cafile=ca_file)
    except (OSError, ssl.SSLError) as error:
        if ca_file is not None:
            # This raises a more exact error if it finds the cause. It needs cryptography, which redbroker-sdk lacks.
            with suppress(ImportError):
                read_certificates(setting, ca_file)
        raise SettingsError(f"{setting} cannot be used: {error}.") from None
    if ca_file is not None:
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
        context.load_cert_chain(cert_file, key_file, password=password)
    except (OSError, ssl.SSLError) as error:
        with suppress(ImportError):  # if cryptography is installed, these checks raise a more exact error
            certificate = read_certificates(cert_setting, cert_file)[0]
            if key_file:
                check_key(certificate, key_file, key_setting)
            else:
                check_key(certificate, cert_file, cert_setting)
        raise SettingsError(f"{cert_setting} or {key_setting} cannot be used: {error}.") from None


def read_pem_file(setting: str, file: Path) -> bytes:
    """Return the content of the file of a setting. Raises `SettingsError` if it cannot be read, or is UTF-16."""
    if "-----BEGIN" in str(file):
        raise SettingsError(f"{setting} has the content of a file; fix: set it to its name.")
    try:
        content = file.read_bytes()
    except OSError as error:
        name = format_path_unless_secret(setting, file) or "the file"
        raise SettingsError(f"{setting}: {name} cannot be read: {error.strerror}.") from None
    # `to_utf8` only removes the byte order mark from the start of UTF-8. If it changes more, the file is UTF-16.
    is_utf16 = not content.endswith(to_utf8(content))
    if is_utf16:
        raise SettingsError(f"{setting}: {file} is UTF-16, which TLS cannot read; fix: save it as UTF-8.")
    return content


def read_certificates(setting: str, file: Path) -> list[Certificate]:
    """Return the certificates of a PEM file, at least one. Raises `SettingsError`."""
    content = read_pem_file(setting, file)
    from cryptography.x509 import load_pem_x509_certificates  # slow, and only needed with TLS

    try:
        return load_pem_x509_certificates(content)
    except ValueError:
        raise SettingsError(f"{setting}: {file} has no valid certificate in PEM format.") from None


def check_key(certificate: Certificate, file: Path, setting: str) -> None:
    """Raise `SettingsError` if the file does not contain the private key of the certificate."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    content = read_pem_file(setting, file)
    try:
        key = load_pem_private_key(content, password=None)
    except TypeError:  # cryptography raises this if the key needs a password
        raise SettingsError(
            f"{setting}: the private key in {file} is encrypted; fix: decrypt it with `openssl pkey`, and let only the"
            " user of this process read the file."
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise SettingsError(
            f"{setting}: {file} has no valid private key in PEM format; fix: name its file with"
            f" {setting.replace('cert', 'key')}."
        ) from None
    if key.public_key() != certificate.public_key():
        raise SettingsError(
            f"{setting}: the private key in {file} does not belong to the certificate in"
            f" {setting.replace('key', 'cert')}."
        )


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

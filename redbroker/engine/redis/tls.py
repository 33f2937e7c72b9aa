"""The TLS settings for Redis. A changed file is used for the next connection, so a new certificate needs no restart.

Some clusters and Sentinels report the IP addresses of their servers, but the certificates only have names. Then the
certificate must be valid for a host of `storage_url`.
"""

import logging
import re
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from redbroker.base.files import FileChanges
from redbroker.engine.redis.url_options import build_url_error, log_once
from redbroker.engine.storage import StorageError
from redbroker.settings.config import SettingsError
from redbroker.settings.pem import create_client_context, load_certificate_and_key

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

UNKNOWN_SIGNERS = (18, 19, 20, 21)
"""OpenSSL's codes for a certificate whose signer is not trusted."""
NAME_MISMATCH_ERRORS = (62, 64)
"""OpenSSL's codes for a certificate that is valid, but for another host name or IP address."""
DATE_ERRORS = (9, 10)
"""OpenSSL's codes for a certificate that is not valid yet, or has expired."""
FORM_ERRORS = range(80, 94)
"""OpenSSL's codes for the checks of VERIFY_X509_STRICT, such as a missing Authority Key Identifier."""
FALSE_VALUES = ("0", "f", "false", "n", "no", "off")
RISK = "another server may pretend to be Redis, and receive records and the password"


def suggest_tls_fix(error: Exception) -> str:
    """Return which setting to change after a failed TLS handshake, as the end of a sentence; or an empty string."""
    if isinstance(error, ConnectionResetError):  # with TLS, `open_connection` raises another error instead
        return "; if Redis uses TLS, storage_url must begin with rediss"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"; fix: {_suggest_certificate_fix(error.verify_code)}"
    if not isinstance(error, ssl.SSLError):
        return ""
    if "UNKNOWN_CA" in (error.reason or ""):
        return "; Redis does not trust the signer of storage_tls_cert_file"
    if (error.reason or "").endswith(("CERTIFICATE_REQUIRED", "HANDSHAKE_FAILURE")):
        return "; fix: set storage_tls_cert_file and storage_tls_key_file if Redis needs a client certificate"
    if error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return "; the reply is not TLS; fix: use the TLS port of Redis, or begin storage_url with redis://"
    return ""


def _suggest_certificate_fix(verify_code: int) -> str:
    """Return what helps if OpenSSL has rejected the certificate of Redis with this code."""
    if verify_code in UNKNOWN_SIGNERS:
        return (
            "set storage_tls_ca_file to the CA certificates of Redis, for example with the variable"
            " REDBROKER_STORAGE_TLS_CA_FILE. If the provider has none, as Heroku, add"
            " ?ssl_cert_reqs=none to storage_url; another server can then pretend to be Redis"
        )
    if verify_code in NAME_MISMATCH_ERRORS:
        return "write a host name of the certificate in storage_url"
    if verify_code in DATE_ERRORS:
        return "renew the certificate of Redis or of its CA, or correct the clock of this machine"
    if verify_code in FORM_ERRORS:
        return "add ?ssl_exclude_verify_flags=VERIFY_X509_STRICT to storage_url; signer, name and dates stay checked"
    return "give Redis a server certificate that a CA in storage_tls_ca_file has issued"


class StorageTls:
    """The settings `storage_tls_*` and the options `ssl_*`. The constructor raises `StorageError` for a wrong one."""

    def __init__(self, settings: Settings, hosts: Sequence[str] = (), options: Mapping[str, str] | None = None) -> None:
        self._url_hosts = hosts
        self._options = options or {}
        self.weakened_by: set[str] = set()
        """The options of the URL with which more servers are accepted than by default."""
        self._last_valid_name: tuple[str, ...] = ()  # empty, or the name that last matched a certificate
        self._ca = self._choose_file("ssl_ca_certs", "storage_tls_ca_file", settings.storage_tls_ca_file)
        self._cert = self._choose_file("ssl_certfile", "storage_tls_cert_file", settings.storage_tls_cert_file)
        self._key = self._choose_file("ssl_keyfile", "storage_tls_key_file", settings.storage_tls_key_file)
        self._verify = settings.storage_tls_verify
        self._changes = FileChanges(self._ca, self._cert, self._key)
        self._context = self._build_context()
        for name in sorted(self.weakened_by):
            effect = "is ignored" if "ocsp" in name else "weakens TLS"
            log_once(logging.WARNING, f"{name} in storage_url {effect}: {RISK}.")

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection. If changed files are unusable, it has the last good ones."""
        if self._changes.detect_change():
            try:
                self._context = self._build_context()
            except StorageError as error:
                log.error("The last certificates for Redis stay in use. %s", error.message)
        return self._context

    def list_valid_names(self, host: str) -> list[str]:
        """Return the names for which the certificate of `host` may be valid, the most likely one first.

        Clusters and Sentinels can report IP addresses, while the certificates have only names. So for a host that is
        not in `storage_url`, the hosts of `storage_url` are accepted, too.
        """
        if host in self._url_hosts:
            return [host]
        names = (*self._last_valid_name, host, *self._url_hosts)
        return list(dict.fromkeys(names))  # without duplicates

    def remember_valid_name(self, host: str, name: str) -> None:
        """Note that the certificate of `host` is valid for `name`. Other servers are checked for this name first."""
        if host not in self._url_hosts:
            self._last_valid_name = (name,)

    def _build_context(self) -> ssl.SSLContext:
        """Read the certificate files, apply the options, and return a new context. Raises `StorageError`."""
        try:
            context = create_client_context("storage_tls_ca_file", self._ca)
            if self._cert is not None:
                load_certificate_and_key(
                    context, "storage_", self._cert, self._key, self._options.get("ssl_password", "")
                )
        except SettingsError as error:
            message = str(error)
            file_options = [name for name in self._options if name.endswith(("certs", "file", "password"))]
            if file_options:
                message += f" Check {', '.join(file_options)} in storage_url."
            raise build_url_error(message) from None
        for name, value in self._options.items():
            try:
                if _apply_option(context, name, value):
                    self.weakened_by.add(name)
            except OSError, ValueError, KeyError, TypeError:
                choices = ": write required or none" if name == "ssl_cert_reqs" else ""
                raise build_url_error(f"storage_url has a wrong value of {name}{choices}.") from None
        if not self._verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context

    def _choose_file(self, option: str, setting: str, setting_file: Path | None) -> Path | None:
        """Return the file that an option of the URL names, or else that of the setting. Raise if the two differ."""
        option_file = self._options.get(option)
        if not option_file:
            return setting_file
        if setting_file and Path(option_file) != Path(setting_file):
            raise build_url_error(f"{option} in storage_url and {setting} name different files: remove one.")
        return Path(option_file)


def _apply_option(context: ssl.SSLContext, option: str, value: str) -> bool:
    """Apply an option of the URL as redis-py does. Returns whether the context may accept more servers than before."""
    match option:
        case "ssl_cert_reqs":
            mode_name = value.upper().removeprefix("CERT_")
            if ssl.VerifyMode[f"CERT_{mode_name}"] != ssl.CERT_NONE:
                return False
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            return True
        case "ssl_check_hostname" if value.lower() in FALSE_VALUES:
            context.check_hostname = False
            return True
        case "ssl_ciphers":
            context.set_ciphers(value)
            ciphers = context.get_ciphers()
            return any(cipher["strength_bits"] < 128 or cipher["auth"] == "auth-null" for cipher in ciphers)
        case "ssl_min_version":
            version = ssl.TLSVersion(int(value))
            context.minimum_version = version
            # MAXIMUM_SUPPORTED is a negative number, but no old version.
            return version != ssl.TLSVersion.MAXIMUM_SUPPORTED and version < ssl.TLSVersion.TLSv1_2
        case "ssl_include_verify_flags":
            for name in re.findall(r"\w+", value):
                context.verify_flags |= ssl.VerifyFlags[name]
            return False
        case "ssl_exclude_verify_flags":
            for name in re.findall(r"\w+", value):
                context.verify_flags &= ~ssl.VerifyFlags[name]
            return False  # no flag turns off the checks of the signer, the name or the dates
        case "ssl_ca_path":
            context.load_verify_locations(capath=value)
            return False
        case "ssl_ca_data":
            context.load_verify_locations(cadata=value)
            return False
        case _:  # OCSP options ask to check for revoked certificates. That is not supported, so TLS is weaker.
            return "ocsp" in option and value.lower() not in FALSE_VALUES

"""The TLS settings for Redis. A changed file is used for the next connection, so a new certificate needs no restart.

Some clusters and Sentinels report the IP addresses of their servers, but the certificates only have names. Then the
certificate must be valid for a host of `storage_url`.
"""

from __future__ import annotations

import logging
import re
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from redbroker.base.files import FileChanges
from redbroker.engine.redis.url_options import log_once, wrong
from redbroker.engine.storage import StorageError
from redbroker.settings.config import SettingsError
from redbroker.settings.pem import client_context, load_own

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

UNKNOWN_SIGNERS = (18, 19, 20, 21)
"""OpenSSL's codes for a certificate whose signer is not trusted."""
FALSE = ("0", "f", "false", "n", "no", "off")
RISK = "another server may pretend to be Redis, and receive records and the password"


def fix_of(error: Exception) -> str:
    """Return which setting to change after a failed TLS handshake, as the end of a sentence; or an empty string."""
    if isinstance(error, ConnectionResetError):  # only without TLS
        return "; if Redis uses TLS, storage_url must begin with rediss"
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code not in UNKNOWN_SIGNERS:
            return ""
        return (
            "; fix: set storage_tls_ca_file to the CA certificates of Redis. If the provider has none, as Heroku, add"
            " ?ssl_cert_reqs=none to storage_url; another server can then pretend to be Redis"
        )
    if not isinstance(error, ssl.SSLError):
        return ""
    if "UNKNOWN_CA" in (error.reason or ""):
        return "; Redis does not trust the signer of storage_tls_cert_file"
    if (error.reason or "").endswith(("CERTIFICATE_REQUIRED", "HANDSHAKE_FAILURE")):
        return "; fix: set storage_tls_cert_file and storage_tls_key_file if Redis needs a client certificate"
    return ""


class StorageTls:
    """The settings `storage_tls_*` and the options `ssl_*`. The constructor raises `StorageError` for a wrong one."""

    def __init__(self, settings: Settings, hosts: Sequence[str] = (), options: Mapping[str, str] | None = None) -> None:
        self._hosts = hosts
        self._options = options or {}
        self.weakened_by: set[str] = set()
        self._valid_for: tuple[str, ...] = ()  # a host for which the certificate of another server is valid
        self._ca = self._file("ssl_ca_certs", "storage_tls_ca_file", settings.storage_tls_ca_file)
        self._cert = self._file("ssl_certfile", "storage_tls_cert_file", settings.storage_tls_cert_file)
        self._key = self._file("ssl_keyfile", "storage_tls_key_file", settings.storage_tls_key_file)
        self._verify = settings.storage_tls_verify
        self._changes = FileChanges(self._ca, self._cert, self._key)
        self._context = self._load()
        for name in sorted(self.weakened_by):
            log_once(
                logging.WARNING, f"{name} in storage_url {'is ignored' if 'ocsp' in name else 'weakens TLS'}: {RISK}."
            )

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
                load_own(context, "storage_", self._cert, self._key, self._options.get("ssl_password", ""))
        except SettingsError as error:
            used = ", ".join(name for name in self._options if name.endswith(("certs", "file", "password")))
            raise wrong(f"{error}{used and f' Check {used} in storage_url.'}") from None
        for name, value in self._options.items():
            try:
                if _apply(context, name, value):
                    self.weakened_by.add(name)
            except (OSError, ValueError, KeyError, TypeError):
                choices = ": write required or none" if name == "ssl_cert_reqs" else ""
                raise wrong(f"storage_url has a wrong value of {name}{choices}.") from None
        if not self._verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context

    def _file(self, option: str, setting: str, file: Path | None) -> Path | None:
        if (named := self._options.get(option)) and file and Path(named) != Path(file):
            raise wrong(f"{option} in storage_url and {setting} name different files: remove one.")
        return Path(named) if named else file


def _apply(context: ssl.SSLContext, option: str, value: str) -> bool:
    """Apply an option as redis-py does. Returns whether the context may accept more servers than before."""
    match option:
        case "ssl_cert_reqs" if not ssl.VerifyMode[f"CERT_{value.upper().removeprefix('CERT_')}"]:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        case "ssl_check_hostname" if value.lower() in FALSE:
            context.check_hostname = False
        case "ssl_ciphers":
            context.set_ciphers(value)
            return any(each["strength_bits"] < 128 or each["auth"] == "auth-null" for each in context.get_ciphers())
        case "ssl_min_version":
            context.minimum_version = ssl.TLSVersion(int(value))
            return ssl.TLSVersion.MAXIMUM_SUPPORTED != int(value) < ssl.TLSVersion.TLSv1_2
        case "ssl_include_verify_flags" | "ssl_exclude_verify_flags":
            for flag in (ssl.VerifyFlags[name] for name in re.findall(r"\w+", value)):
                context.verify_flags = context.verify_flags & ~flag if "ex" in option else context.verify_flags | flag
            return "ex" in option
        case "ssl_ca_path" | "ssl_ca_data":
            context.load_verify_locations(None, *((value, None) if option == "ssl_ca_path" else (None, value)))
            return False
        case _:  # there is no check for revoked certificates
            return "ocsp" in option and value.lower() not in FALSE
    return True

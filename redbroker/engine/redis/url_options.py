"""The options of `storage_url`: our own, and those of redis-py, valkey-py and Celery."""

import functools
import logging
from urllib.parse import parse_qs

from redbroker.base.errors import ErrorCode, suggest_similar_name
from redbroker.engine.storage import StorageError
from redbroker.engine.storage_url import redact_url
from redbroker.settings.config import Settings

REDBROKER_OPTIONS = ("db", "sentinel_username", "sentinel_password", "voters_password")
IGNORED_OPTIONS = (
    "timeout", "connect_timeout", "socket_timeout", "socket_connect_timeout", "socket_keepalive", "socket_read_size",
    "socket_keepalive_options", "socket_type", "retry", "retry_on_timeout", "retry_on_error", "health_check_interval",
    "max_connections", "protocol", "legacy_responses", "decode_responses", "encoding", "encoding_errors", "client_name",
    "lib_name", "lib_version", "client_class", "parser_class", "heartbeat", "failover_strategy", "visibility_timeout",
)  # fmt: skip
KNOWN_OPTIONS = (
    *REDBROKER_OPTIONS,
    *IGNORED_OPTIONS,
    "username",
    "password",
    "virtual_host",
    "master_name",
    "credential_provider",
    "ssl_cert_reqs",
    "ssl_check_hostname",
    "ssl_ca_certs",
    "ssl_ca_path",
    "ssl_ca_data",
    "ssl_certfile",
    "ssl_keyfile",
    "ssl_password",
    "ssl_min_version",
    "ssl_ciphers",
    "ssl_include_verify_flags",
    "ssl_exclude_verify_flags",
    "ssl_validate_ocsp",
    "ssl_validate_ocsp_stapled",
    "ssl_ocsp_expected_cert",
)
ESCAPES_HINT = "In a password, write ? as %3F, and after the host also & as %26."

log_once = functools.lru_cache(100)(logging.getLogger(__name__).log)  # a process can have many clients


def read_options(url: str) -> dict[str, str]:
    """Return the options of a URL that have a value. Raises `StorageError` for an unknown or contradictory one.

    The error names an unknown option only if it is one of our settings. Any other word may be a password.
    """
    redacted_url = redact_url(url)
    options: dict[str, str] = {}
    for name, values in parse_qs(url.partition("?")[2], keep_blank_values=True).items():
        if name not in KNOWN_OPTIONS:
            problem = f"the unknown option {name}" if name in Settings.model_fields else "an unknown option"
            raise build_url_error(
                f"storage_url {redacted_url} has {problem}{suggest_similar_name(name, KNOWN_OPTIONS)} {ESCAPES_HINT}"
            )
        # Of different values, redis-py would take the first, and Celery the last.
        if len(set(values)) > 1 and name not in REDBROKER_OPTIONS:
            raise build_url_error(f"storage_url {redacted_url} has different values of {name}: remove one.")
        options[name] = values[-1]
    return {name: value for name, value in options.items() if value}


def build_url_error(message: str) -> StorageError:
    """Return the error for a `storage_url`, or a related setting, that cannot be used."""
    return StorageError(ErrorCode.INVALID_CONFIG, message)

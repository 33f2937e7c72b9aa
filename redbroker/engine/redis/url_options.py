"""The options of `storage_url`: our own, and those of redis-py, valkey-py and Celery."""

from __future__ import annotations

import functools
import logging
import re
from urllib.parse import parse_qs

from redbroker.base.errors import ErrorCode, did_you_mean
from redbroker.engine.storage import StorageError
from redbroker.engine.storage_url import redacted

OWN = ("db", "sentinel_username", "sentinel_password", "voters_password")
IGNORED = (
    "timeout", "connect_timeout", "socket_timeout", "socket_connect_timeout", "socket_keepalive", "socket_read_size",
    "socket_keepalive_options", "socket_type", "retry", "retry_on_timeout", "retry_on_error", "health_check_interval",
    "max_connections", "protocol", "legacy_responses", "decode_responses", "encoding", "encoding_errors", "client_name",
    "lib_name", "lib_version", "client_class", "parser_class", "heartbeat", "failover_strategy", "visibility_timeout",
)  # fmt: skip
KNOWN = (
    *OWN,
    *IGNORED,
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
ESCAPES = "In a password, write ? as %3F, and after the host also & as %26."

log_once = functools.lru_cache(100)(logging.getLogger(__name__).log)  # a process can have many clients


def read_options(url: str) -> dict[str, str]:
    """Return the options that have a value. An error names an option only if it cannot be a part of a password."""
    shown = redacted(url)
    options = dict[str, str]()
    for name, values in parse_qs(url.partition("?")[2], keep_blank_values=True).items():
        if name not in KNOWN:
            is_secret = shown.endswith("://…") or any(each.endswith("password") for each in options)
            which = f"the unknown option {name}" if re.fullmatch(r"[\w.-]{1,40}", name) and not is_secret else ""
            raise wrong(f"storage_url {shown} has {which or 'an unknown option'}{did_you_mean(name, KNOWN)} {ESCAPES}")
        if len(set(values)) > 1 and name not in OWN:  # redis-py would take the first, and Celery the last
            raise wrong(f"storage_url {shown} has different values of {name}: remove one.")
        options[name] = values[-1]
    return {name: value for name, value in options.items() if value}


def wrong(sentence: str) -> StorageError:
    """An error for a `storage_url` that cannot be used."""
    return StorageError(ErrorCode.INVALID_CONFIG, sentence)

"""What the settings of a worker let others do: listeners, ACLs, files with secrets, and certificates.

`redbroker doctor` reads the same settings as a worker, so run it with the environment of the worker.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from stat import S_IROTH
from typing import TYPE_CHECKING

from redbroker.broker.connections.tls import covers
from redbroker.broker.listeners import Listener, listeners_of
from redbroker.engine.redis.checks import Finding
from redbroker.operations.wording import age
from redbroker.security.addresses import is_loopback
from redbroker.settings.config import Settings, SettingsError
from redbroker.settings.pem import read_certificates
from redbroker.settings.secret_files import SECRET_FILES

if TYPE_CHECKING:
    from redbroker.engine.metadata.rendezvous import Worker

CERTIFICATES = ("tls_cert_file", "storage_tls_cert_file")
RENEWED_BEFORE = timedelta(days=30)
RENEW = "renew it; RedBroker uses the new file without a restart"


def check_settings(settings: Settings) -> list[Finding]:
    """Check the settings of this process."""
    found = []
    listeners = []
    try:
        listeners = listeners_of(settings)
    except SettingsError as error:
        sentence, _, fix = str(error).rstrip(".").partition("; fix: ")
        found.append(Finding("note", "listeners", sentence, "a worker with these settings does not start", fix))
    for listener in listeners:
        found += check_listener(listener)
    found += [*check_permissions(settings, listeners), *check_files(settings)]
    return [*found, *check_certificates(settings, listeners)]


def check_listener(listener: Listener) -> Iterable[Finding]:
    """Check a listener that other machines can connect to."""
    place = f"listener {listener.name}"
    if listener.open_to_anyone:
        yield Finding(
            "note",
            place,
            f"clients need no login, and other machines can connect to {listener.host}",
            "each of them can read, write and delete topics, unless an ACL for User:ANONYMOUS says otherwise",
            "use sasl_ssl, or client_auth=required, in the setting listeners",
        )
    if not (listener.tls or is_loopback(listener.host)):
        yield Finding(
            "note",
            place,
            "the connection to clients is not encrypted",
            "the network can read and change records",
            "use ssl or sasl_ssl in the setting listeners",
        )


def check_permissions(settings: Settings, listeners: Sequence[Listener]) -> Iterable[Finding]:
    """Check whether users have only the permissions that an ACL allows."""
    named = [each.name for each in listeners if each.names_clients]
    if named and settings.acls is False:
        yield Finding(
            "note",
            f"listener {named[0]}",
            "clients log in, but acls is false",
            "each user may do everything",
            "remove the setting acls, and add permissions with redbroker acl add",
        )
    elif settings.allow_everyone_if_no_acl_found and (named or settings.acls):
        yield Finding(
            "note",
            f"listener {(named or [each.name for each in listeners])[0]}",
            "allow_everyone_if_no_acl_found is true",
            "each user may read, change and delete all topics and groups without ACLs, and use their transactional ids",
            "add the permissions that users need with redbroker acl add, then remove this setting",
        )


def check_files(settings: Settings) -> Iterable[Finding]:
    """Find files with secrets that every user of this machine can read."""
    names = [name for name in type(settings).model_fields if name.endswith(SECRET_FILES)]
    names += ["tls_cert_file"] * (settings.tls_key_file is None)  # it contains the key, too
    for name in names:
        file: Path | None = getattr(settings, name)
        try:
            readable = file is not None and file.stat().st_mode & S_IROTH
        except (OSError, ValueError):
            continue  # a missing file stops the worker, which names it
        if readable:
            yield Finding(
                "note",
                name,
                "every user of this machine can read the file",
                "one of them can log in as this worker, or pretend to be it",
                "chmod o-r, as its owner",
            )


def check_certificates(settings: Settings, listeners: Iterable[Listener]) -> Iterable[Finding]:
    """Find certificates that end soon, or lack the advertised name of a listener."""
    for name in CERTIFICATES:
        file: Path | None = getattr(settings, name)
        if file is None:
            continue
        try:
            certificate = read_certificates(name, file)[0]
        except SettingsError as error:
            yield Finding("risk", name, str(error).rstrip("."), "the worker does not start")
            continue
        ends = certificate.not_valid_after_utc
        if ends - datetime.now(UTC) < RENEWED_BEFORE:
            yield Finding(
                "note",
                name,
                f"the certificate ends on {ends:%Y-%m-%d}",
                "then no new connection is possible",
                RENEW if name == "tls_cert_file" else "renew it",
            )
        for listener in listeners if name == "tls_cert_file" else ():
            host = listener.address(0)[0]
            if listener.tls and not covers(certificate, host):
                yield Finding(
                    "note",
                    f"listener {listener.name}",
                    f"the certificate is not valid for {host}",
                    "clients that connect to this name reject it",
                    "issue it for this name, or advertise another one",
                )


def ending_certificates(ends_s: Mapping[str, float]) -> dict[str, str]:
    """The workers whose TLS certificate has expired or soon will, and when. `ends_s`: see `Workers.certificates`."""
    left_s = {address: end_s - time.time() for address, end_s in ends_s.items()}
    return {
        address: f"expires in {age(left)}" if left > 0 else "has expired"
        for address, left in left_s.items()
        if left < RENEWED_BEFORE.total_seconds()
    }


def check_workers(workers: Iterable[Worker]) -> Iterable[Finding]:
    """Find settings that differ between workers: a client can choose the worker that allows more."""
    known: dict[str, dict[str, list[str]]] = {}
    for worker in workers:
        name = f"{worker.host}:{worker.port}"
        if not worker.settings:
            yield Finding(
                "note",
                name,
                "this worker has an older version without logins, ACLs and quotas",
                "each client that can connect to it may do everything",
                "update it",
            )
        for setting, value in worker.settings:
            known.setdefault(setting, {}).setdefault(value, []).append(name)
    for setting, values in known.items():
        if len(values) > 1:
            fewest = min(values.values(), key=len)
            yield Finding(
                "note",
                ", ".join(sorted(fewest)),
                f"{setting} is not the same as in the other workers",
                "what a client may do depends on the worker",
                "use the same settings for all workers",
            )

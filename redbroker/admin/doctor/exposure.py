"""What the settings of a worker let others do: listeners, ACLs, files with secrets, and certificates.

`redbroker doctor` reads the same settings as a worker, so run it with the environment of the worker.
"""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from stat import S_IROTH
from typing import TYPE_CHECKING

from redbroker.admin.reports.problems.storage import RENEWED_BEFORE
from redbroker.engine.health.findings import Finding
from redbroker.security.addresses import is_loopback
from redbroker.security.listeners import Listener, load_checked_listeners
from redbroker.settings.config import Settings, SettingsError
from redbroker.settings.pem import is_valid_for_host, read_certificates
from redbroker.settings.secret_files import SECRET_FILE_SUFFIXES

if TYPE_CHECKING:
    from redbroker.engine.metadata.rendezvous import Worker

CERTIFICATE_SETTINGS = ("tls_cert_file", "storage_tls_cert_file")
RENEWAL_FIX = "renew it; RedBroker uses the new file without a restart"


def check_settings(settings: Settings) -> list[Finding]:
    """Check the listeners, ACL settings, secret files and certificates that a worker with these settings would use."""
    findings = []
    listeners = []
    try:
        listeners = load_checked_listeners(settings)
    except SettingsError as error:
        sentence, _, fix = str(error).rstrip(".").partition("; fix: ")
        findings.append(
            Finding(
                level="note",
                server="listeners",
                sentence=sentence,
                loses="a worker with these settings does not start",
                fix=fix,
            )
        )
    for listener in listeners:
        findings += check_listener(listener)
    findings += check_permissions(settings, listeners)
    findings += check_files(settings)
    findings += check_certificates(settings, listeners)
    return findings


def check_listener(listener: Listener) -> Iterable[Finding]:
    """Find a missing login or missing encryption, if other machines can connect to this listener."""
    subject = f"listener {listener.name}"
    if listener.open_to_anyone:
        yield Finding(
            level="note",
            server=subject,
            sentence=f"clients need no login, and other machines can connect to {listener.host}",
            loses="each of them can read, write and delete topics, unless an ACL for User:ANONYMOUS says otherwise",
            fix="use sasl_ssl, or client_auth=required, in the setting listeners",
        )
    if not (listener.tls or is_loopback(listener.host)):
        yield Finding(
            level="note",
            server=subject,
            sentence="the connection to clients is not encrypted",
            loses="the network can read and change records",
            fix="use ssl or sasl_ssl in the setting listeners",
        )


def check_permissions(settings: Settings, listeners: Sequence[Listener]) -> Iterable[Finding]:
    """Find settings with which users have permissions that no ACL gives them."""
    login_listeners = [listener for listener in listeners if listener.identifies_clients]
    if login_listeners and settings.acls is False:
        yield Finding(
            level="note",
            server=f"listener {login_listeners[0].name}",
            sentence="clients log in, but acls is false",
            loses="each user may do everything",
            fix="remove the setting acls, and add permissions with `redbroker acl add`",
        )
    elif settings.allow_everyone_if_no_acl_found and (login_listeners or settings.acls):
        affected_listeners = login_listeners or listeners
        yield Finding(
            level="note",
            server=f"listener {affected_listeners[0].name}",
            sentence="allow_everyone_if_no_acl_found is true",
            loses="each user may read, change and delete all topics and groups without ACLs, and use their"
            " transactional ids",
            fix="add the permissions that users need with `redbroker acl add`, then remove this setting",
        )


def check_files(settings: Settings) -> Iterable[Finding]:
    """Find files with secrets that every user of this machine can read."""
    names = [name for name in type(settings).model_fields if name.endswith(SECRET_FILE_SUFFIXES)]
    if settings.tls_key_file is None:  # then the file of the certificate contains the key, too
        names.append("tls_cert_file")
    for name in names:
        file: Path | None = getattr(settings, name)
        try:
            is_world_readable = file is not None and file.stat().st_mode & S_IROTH
        except OSError, ValueError:
            continue  # a missing file stops the worker, which names it
        if is_world_readable:
            yield Finding(
                level="note",
                server=name,
                sentence="every user of this machine can read the file",
                loses="one of them can log in as this worker, or pretend to be it",
                fix="chmod o-r, as its owner",
            )


def check_certificates(settings: Settings, listeners: Iterable[Listener]) -> Iterable[Finding]:
    """Find certificates that end soon, or lack the advertised name of a listener."""
    for name in CERTIFICATE_SETTINGS:
        file: Path | None = getattr(settings, name)
        if file is None:
            continue
        try:
            certificate = read_certificates(name, file)[0]
        except SettingsError as error:
            yield Finding(level="risk", server=name, sentence=str(error).rstrip("."), loses="the worker does not start")
            continue
        is_for_listeners = name == "tls_cert_file"
        expires_at = certificate.not_valid_after_utc
        if expires_at - datetime.now(UTC) < RENEWED_BEFORE:
            yield Finding(
                level="note",
                server=name,
                sentence=f"the certificate ends on {expires_at:%Y-%m-%d}",
                loses="then no new connection is possible",
                fix=RENEWAL_FIX if is_for_listeners else "renew it",
            )
        if not is_for_listeners:
            continue
        for listener in listeners:
            host = listener.get_advertised_address(0)[0]  # 0 is a placeholder for the port, which is not needed
            if listener.tls and not is_valid_for_host(certificate, host):
                yield Finding(
                    level="note",
                    server=f"listener {listener.name}",
                    sentence=f"the certificate is not valid for {host}",
                    loses="clients that connect to this name reject it",
                    fix="issue it for this name, or advertise another one",
                )


def check_workers(workers: Iterable[Worker]) -> Iterable[Finding]:
    """Find security settings that differ between workers.

    Differences matter because a client can connect to any worker, and so to the least strict one.
    """
    addresses_by_setting: dict[str, dict[str, list[str]]] = {}  # setting -> value -> workers
    for worker in workers:
        address = f"{worker.host}:{worker.port}"
        for setting, value in worker.settings:
            addresses_by_value = addresses_by_setting.setdefault(setting, {})
            addresses_by_value.setdefault(value, []).append(address)
    for setting, addresses_by_value in addresses_by_setting.items():
        if len(addresses_by_value) > 1:
            minority = min(addresses_by_value.values(), key=len)
            yield Finding(
                level="note",
                server=", ".join(sorted(minority)),
                sentence=f"{setting} is not the same as in the other workers",
                loses="what a client may do depends on the worker",
                fix="use the same settings for all workers",
            )

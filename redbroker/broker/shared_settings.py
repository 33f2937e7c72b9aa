"""The settings that must be the same in all workers, because any worker can serve any request.

Each worker stores hashes of them in Redis, and `redbroker doctor` compares these.
"""

import hashlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.security.listeners import checks_acls

if TYPE_CHECKING:
    from redbroker.security.listeners import Listener
    from redbroker.settings.config import Settings

SHARED_NAMES = (
    "super_users",
    "allow_everyone_if_no_acl_found",
    "tls_principal_mapping_rules",
    "sasl_secrets_without_tls",
    "oauth_issuer",
    "oauth_audience",
    "oauth_principal_claim",
)


def hash_shared_settings(settings: Settings, listeners: Iterable[Listener]) -> dict[str, str]:
    """Return a short hash of each setting that all workers must share, and of how clients log in to each listener."""
    listeners = list(listeners)
    values = {name: repr(getattr(settings, name)) for name in SHARED_NAMES}
    values["acls"] = repr(checks_acls(settings, listeners))  # not the setting, which can be unset
    for listener in listeners:
        values[f"listener {listener.name}"] = f"{listener.protocol} {listener.client_auth}"
    return {name: hashlib.blake2b(value.encode(), digest_size=4).hexdigest() for name, value in values.items()}

"""The authorizer decides which client has a right.

Each API declares the permissions that it needs. `RequestContext.allows` is the only caller of the authorizer.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from redbroker.broker.listeners import checks_acls, named_listeners
from redbroker.security.acls import ANY_NAME, CLUSTER_NAME, AclBinding, AclRules, Operation, ResourceType, unpack_acls
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from collections.abc import Iterable

    from redbroker.broker.session import Session
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings

__all__ = ["CLUSTER_NAME", "AclAuthorizer", "Authorizer", "Operation", "ResourceType", "authorizer_for"]

log = logging.getLogger(__name__)

REMEMBERED_MAX = 20_000
REMEMBERED_CHARACTERS_MAX = 249
DESCRIBABLE_MAX = 100


class Authorizer:
    """Allows every client everything, as Kafka does without an authorizer."""

    rules: AclRules | None = None
    """The ACLs, or None if they are off."""
    version = 0
    """Grows when an ACL changes. A request that has waited asks for its permissions again."""

    def allows(self, session: Session, permission: Permission, name: str) -> bool:
        """Return True if the client has the right on the resource of this name."""
        return True

    def allows_any(self, session: Session, permission: Permission) -> bool:
        """Return True if there can be a resource on which the client has the right."""
        return self.allows(session, permission, ANY_NAME)

    def reason(self, session: Session, permission: Permission, name: str) -> str:
        """Return why `allows` returns False, for the audit log."""
        return ""


class AclAuthorizer(Authorizer):
    """Decides with the ACLs in Redis, without a call to it. Super users may do everything.

    It remembers what it has allowed until an ACL changes. Denied requests are decided again, so that a client without
    permissions cannot fill this memory.
    """

    rules: AclRules

    def __init__(self, engine: Engine, super_users: Iterable[str] = (), *, open_by_default: bool = False) -> None:
        self.rules = AclRules(open_by_default=open_by_default)
        self._engine = engine
        self._super_users = frozenset(super_users)
        self._acls: dict[str, AclBinding | None] = {}  # by their text in Redis; None: malformed
        self._reloads = engine.security.reloads  # the last one that `rules` has
        self._allowed: set[tuple[str, str, Permission, str]] = set()
        self._describable: dict[tuple[str, tuple[str, ...]], tuple[str, ...]] = {}
        engine.security.on_change.append(self._reload)
        self._reload()

    def allows(self, session: Session, permission: Permission, name: str) -> bool:
        principal = session.principal
        host = session.host
        key = principal, host, permission, name
        if key in self._allowed:
            return True
        if not self._decide(principal, host, permission, name):
            return False
        if len(self._allowed) >= REMEMBERED_MAX:
            self._allowed.clear()
        if len(name) <= REMEMBERED_CHARACTERS_MAX:
            self._allowed.add(key)
        return True

    def allows_any(self, session: Session, permission: Permission) -> bool:
        principal = session.principal
        host = session.host
        return principal in self._super_users or self.rules.allows_any(
            principal, host, permission.operation, permission.resource_type
        )

    def _decide(self, principal: str, host: str, permission: Permission, name: str) -> bool:
        return principal in self._super_users or self.rules.allows(
            principal, host, permission.operation, permission.resource_type, name
        )

    def describable(self, principal: str, topics: tuple[str, ...]) -> tuple[str, ...]:
        """Return those of the topics that a user may describe. ACLs for a single address do not count.

        The members of a group with the same pattern get the same topics, although their addresses differ.
        """
        key = principal, topics
        if key not in self._describable:
            if len(self._describable) >= DESCRIBABLE_MAX:
                self._describable.clear()
            self._describable[key] = tuple(
                name for name in topics if self._decide(principal, "", Permission.DESCRIBE_TOPIC, name)
            )
        return self._describable[key]

    def reason(self, session: Session, permission: Permission, name: str) -> str:
        return self.rules.reason(session.principal, session.host, permission.operation, permission.resource_type, name)

    def _reload(self) -> None:
        """Use the current ACLs. Consumer groups then match their patterns again."""
        security = self._engine.security
        known = self._acls
        changed = security.changed_acls
        if changed is None or security.reloads != self._reloads + 1:
            changed = known.keys() ^ security.acls.keys()
        self._reloads = security.reloads
        gone = [known.pop(text) for text in changed if text in known and text not in security.acls]
        new = unpack_acls(text for text in changed if text in security.acls and text not in known)
        if self.version and not gone and not new:
            return  # only users or quotas have changed
        for text, acl in new.items():
            if acl is None:
                log.error("An ACL in Redis is malformed and has no effect: %r. Was it added by a newer version?", text)
        known.update(new)
        self.rules.change(filter(None, gone), filter(None, new.values()))
        self.version += 1
        self._describable.clear()
        self._allowed.clear()
        self._engine.groups.limit_patterns(self.describable)


def authorizer_for(engine: Engine, settings: Settings) -> Authorizer:
    """Return the authorizer that the settings of a worker select."""
    if not checks_acls(settings, named_listeners(settings)):
        return Authorizer()
    return AclAuthorizer(engine, settings.super_users, open_by_default=settings.allow_everyone_if_no_acl_found)

"""The authorizer decides which client has a permission.

Each API declares the permissions that it needs. `RequestContext.allows` is the only caller of the authorizer.
"""

import logging
from typing import TYPE_CHECKING

from redbroker.security.acls import ANY_NAME, CLUSTER_NAME, AclBinding, AclRules, Operation, ResourceType, unpack_acls
from redbroker.security.listeners import checks_acls, parse_listeners
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from collections.abc import Iterable

    from redbroker.broker.session import Session
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings

__all__ = ["CLUSTER_NAME", "AclAuthorizer", "Authorizer", "Operation", "ResourceType", "create_authorizer"]

log = logging.getLogger(__name__)

REMEMBERED_MAX = 20_000
REMEMBERED_NAME_CHARACTERS_MAX = 249
DESCRIBABLE_CACHE_MAX = 100


class Authorizer:
    """Allows every client everything, as Kafka does without an authorizer."""

    rules: AclRules | None = None
    """The ACLs, or None if they are off."""
    version = 0
    """Grows when an ACL changes. A request that has waited asks for its permissions again."""

    def allows(self, session: Session, permission: Permission, name: str) -> bool:
        """Return True if the client has the permission on the resource of this name."""
        return True

    def allows_any(self, session: Session, permission: Permission) -> bool:
        """Return True if there can be a resource on which the client has the permission."""
        return self.allows(session, permission, ANY_NAME)

    def explain_denial(self, session: Session, permission: Permission, name: str) -> str:
        """Return why `allows` returns False, for the audit log."""
        return ""


class AclAuthorizer(Authorizer):
    """Decides with this worker's copy of the ACLs, so it never waits for Redis. Super users may do everything.

    It caches what it has allowed until an ACL changes. Denials are not cached, so that a client without permissions
    cannot fill the cache.
    """

    rules: AclRules

    def __init__(self, engine: Engine, super_users: Iterable[str] = (), *, open_by_default: bool = False) -> None:
        self.rules = AclRules(open_by_default=open_by_default)
        self._engine = engine
        self._super_users = frozenset(super_users)
        self._acls: dict[str, AclBinding | None] = {}  # by their string in Redis; None: malformed
        self._applied_reloads = engine.security.reloads  # `rules` has the ACLs as of this reload
        self._allowed: set[tuple[str, str, Permission, str]] = set()  # principal, host, permission, resource name
        self._describable_cache: dict[tuple[str, tuple[str, ...]], tuple[str, ...]] = {}
        engine.security.on_change.append(self._reload)
        self._reload()

    def allows(self, session: Session, permission: Permission, name: str) -> bool:
        """Return True if the client has the permission on the resource of this name. Cache the answer if it is True."""
        principal = session.principal
        host = session.host
        key = principal, host, permission, name
        if key in self._allowed:
            return True
        if not self._decide(principal, host, permission, name):
            return False
        if len(self._allowed) >= REMEMBERED_MAX:
            self._allowed.clear()
        if len(name) <= REMEMBERED_NAME_CHARACTERS_MAX:
            self._allowed.add(key)
        return True

    def allows_any(self, session: Session, permission: Permission) -> bool:
        """Return True for a super user, or if the ACLs give the client the permission on any possible resource."""
        if session.principal in self._super_users:
            return True
        return self.rules.allows_any(session.principal, session.host, permission.operation, permission.resource_type)

    def _decide(self, principal: str, host: str, permission: Permission, name: str) -> bool:
        """Return True for a super user, or if the ACLs give the permission on this resource. This uses no cache."""
        if principal in self._super_users:
            return True
        return self.rules.allows(principal, host, permission.operation, permission.resource_type, name)

    def filter_describable(self, principal: str, topics: tuple[str, ...]) -> tuple[str, ...]:
        """Return those of the topics that a principal may describe. The result is cached until an ACL changes.

        ACLs for a single address do not count. So the members of a group that subscribe to the same pattern get the
        same topics, although their addresses differ.
        """
        key = principal, topics
        if key not in self._describable_cache:
            if len(self._describable_cache) >= DESCRIBABLE_CACHE_MAX:
                self._describable_cache.clear()
            self._describable_cache[key] = tuple(
                name
                for name in topics
                if self._decide(principal, host="", permission=Permission.DESCRIBE_TOPIC, name=name)
            )
        return self._describable_cache[key]

    def explain_denial(self, session: Session, permission: Permission, name: str) -> str:
        """Return which ACL denies the client this permission, or that none allows it, for the audit log."""
        return self.rules.explain_denial(
            session.principal, session.host, permission.operation, permission.resource_type, name
        )

    def _reload(self) -> None:
        """Apply the changes of the stored ACLs to `rules`, and forget all cached decisions.

        Consumer groups then match their topic patterns again. If no ACL has changed, all of this is skipped.
        """
        security = self._engine.security
        # Each ACL is packed into a string. `changed_acls` has those that the last reload from Redis has added or
        # removed. If that does not cover all changes since the last call, compare all ACLs.
        changed = security.changed_acls
        missed_reload = security.reloads != self._applied_reloads + 1
        if changed is None or missed_reload:
            changed = self._acls.keys() ^ security.acls.keys()
        self._applied_reloads = security.reloads

        removed_strings = [packed for packed in changed if packed in self._acls and packed not in security.acls]
        removed = [self._acls.pop(packed) for packed in removed_strings]
        added = unpack_acls(packed for packed in changed if packed in security.acls and packed not in self._acls)
        is_first_load = self.version == 0
        if not (is_first_load or removed or added):
            return  # only users or quotas have changed

        for packed, acl in added.items():
            if acl is None:
                log.error(
                    "An ACL in Redis is malformed and has no effect: %r. Was it added by a newer version?", packed
                )
        self._acls.update(added)
        # `filter` skips the malformed ACLs, which are None.
        self.rules.change(removed=filter(None, removed), added=filter(None, added.values()))
        self.version += 1
        self._describable_cache.clear()
        self._allowed.clear()
        self._engine.groups.limit_patterns(self.filter_describable)


def create_authorizer(engine: Engine, settings: Settings) -> Authorizer:
    """Return an authorizer that checks ACLs if the settings require that, or else one that allows everything."""
    if not checks_acls(settings, parse_listeners(settings)):
        return Authorizer()
    return AclAuthorizer(engine, settings.super_users, open_by_default=settings.allow_everyone_if_no_acl_found)

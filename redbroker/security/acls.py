"""Kafka's access control lists: what an ACL contains, which ACLs a filter matches, and which requests they allow.

An ACL allows or denies a principal an operation on the resources that its pattern matches. The rules are those of
Kafka's StandardAuthorizer:

* An ACL that denies wins over all that allow. Without an ACL that allows, the request is rejected.
* In ACLs that allow, Read, Write, Delete and Alter include Describe, and AlterConfigs includes DescribeConfigs.
* The literal name `*` matches every resource, the principal `User:*` every user, and the host `*` every address. There
  are no networks.
"""

from __future__ import annotations

import contextlib
import enum
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import orjson

from redbroker.security.addresses import is_address, normal_address

CLUSTER_NAME = "kafka-cluster"
"""The name of the only resource of type CLUSTER."""
ANY_NAME = "*"
ANY_HOST = "*"
ANY_USER = "User:*"


class Operation(enum.IntEnum):
    """What a client does with a resource. The numbers are Kafka's, and bits in "authorized operations" (KIP-430)."""

    ANY = 1
    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12
    CREATE_TOKENS = 13
    DESCRIBE_TOKENS = 14
    TWO_PHASE_COMMIT = 15


class ResourceType(enum.IntEnum):
    """What an ACL applies to. The numbers are Kafka's. ANY occurs only in filters."""

    ANY = 1
    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class PatternType(enum.IntEnum):
    """How the name of an ACL is compared with the name of a resource. ANY and MATCH occur only in filters."""

    ANY = 1
    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class PermissionType(enum.IntEnum):
    """Whether an ACL allows or denies. ANY occurs only in filters."""

    ANY = 1
    DENY = 2
    ALLOW = 3


class AclBinding(NamedTuple):
    """One ACL."""

    resource_type: ResourceType
    pattern_type: PatternType
    name: str
    principal: str
    host: str
    operation: Operation
    permission: PermissionType

    def __str__(self) -> str:
        """Return for example "ALLOW User:alice READ on TOPIC orders* from *"."""
        name = f"{self.name}*" if self.pattern_type is PatternType.PREFIXED else self.name
        who = f"{self.permission.name} {self.principal}"
        what = f"{self.operation.name} on {self.resource_type.name}"
        return f"{who} {what} {name} from {self.host}"

    def pack(self) -> str:
        """Return the ACL as text for Redis. Equal ACLs have equal texts."""
        return orjson.dumps(tuple(self)).decode()

    @classmethod
    def unpack(cls, packed: str | bytes) -> AclBinding:
        """Return the ACL of this text. Raise ValueError if it is malformed."""
        fields = orjson.loads(packed)
        if not isinstance(fields, list):
            raise ValueError("an ACL is a list of its fields")
        resource_type, pattern_type, name, principal, host, operation, permission = fields
        return cls(
            ResourceType(resource_type),
            PatternType(pattern_type),
            str(name),
            str(principal),
            str(host),
            Operation(operation),
            PermissionType(permission),
        )

    def mistake(self) -> str | None:
        """Return a sentence if the ACL is invalid. Kafka also stores ACLs for host names, which never match."""
        if self.resource_type is ResourceType.ANY:
            return "The resource type must not be ANY."
        if self.pattern_type not in (PatternType.LITERAL, PatternType.PREFIXED):
            return "The pattern type must be LITERAL or PREFIXED."
        if self.operation is Operation.ANY:
            return "The operation must not be ANY. Use ALL for all operations."
        if self.permission is PermissionType.ANY:
            return "The permission must be ALLOW or DENY."
        if not self.name:
            return "The resource name must not be empty. Use * for all resources."
        if self.resource_type is ResourceType.CLUSTER and self.name != CLUSTER_NAME:
            return f"The only valid name for the CLUSTER resource is {CLUSTER_NAME}."
        kind, colon, user = self.principal.partition(":")
        if not (kind and colon and user):
            return "The principal must have a type and a name, for example User:alice."
        if self.host != ANY_HOST and not is_address(self.host):
            return "The host must be an IP address, or * for all. Networks and host names are not supported."
        return None


def unpack_acls(texts: Iterable[str]) -> dict[str, AclBinding | None]:
    """Return the stored ACLs by their texts. None is a malformed one, perhaps of a newer version."""
    acls: dict[str, AclBinding | None] = dict.fromkeys(texts)
    for text in acls:
        with contextlib.suppress(ValueError):
            acls[text] = AclBinding.unpack(text)
    return acls


class AclFilter(NamedTuple):
    """Selects ACLs, as in DescribeAcls and DeleteAcls. None and ANY match everything."""

    resource_type: ResourceType = ResourceType.ANY
    pattern_type: PatternType = PatternType.ANY
    name: str | None = None
    principal: str | None = None
    host: str | None = None
    operation: Operation = Operation.ANY
    permission: PermissionType = PermissionType.ANY

    def matches(self, acl: AclBinding) -> bool:
        """Return True if the filter selects the ACL.

        With MATCH, the name is that of a resource, and the filter selects all ACLs that apply to it. With the other
        pattern types, the name is compared with the name in the ACL.
        """
        return (
            self.resource_type in (ResourceType.ANY, acl.resource_type)
            and self.pattern_type in (PatternType.ANY, PatternType.MATCH, acl.pattern_type)
            and (self.name is None or self._matches_name(acl))
            and self.principal in (None, acl.principal)
            and self.host in (None, acl.host)
            and self.operation in (Operation.ANY, acl.operation)
            and self.permission in (PermissionType.ANY, acl.permission)
        )

    def _matches_name(self, acl: AclBinding) -> bool:
        assert self.name is not None
        if self.pattern_type is not PatternType.MATCH:
            return self.name == acl.name
        if acl.pattern_type is PatternType.PREFIXED:
            return self.name.startswith(acl.name)
        return acl.name in (self.name, ANY_NAME)


COUNT_BITS = 16
"""The number of bits that count equal ACLs, which exist only if one address was written in several ways."""


def unit(operation: Operation, permission: PermissionType) -> int:
    """Return the number of one ACL. Each operation and permission has its own bits in a sum of ACLs."""
    return 1 << COUNT_BITS * (operation if permission is PermissionType.ALLOW else operation + 16)


def mask(permission: PermissionType, *operations: Operation) -> int:
    """Return the bits of the ACLs for these operations, or for all operations."""
    return sum(unit(each, permission) for each in (Operation.ALL, *operations)) * ((1 << COUNT_BITS) - 1)


DENYING = {each: mask(PermissionType.DENY, each) for each in Operation}
"""The bits of the ACLs that deny an operation."""
ALLOWING = {each: mask(PermissionType.ALLOW, each) for each in Operation} | {
    Operation.DESCRIBE: mask(
        PermissionType.ALLOW, Operation.DESCRIBE, Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER
    ),
    Operation.DESCRIBE_CONFIGS: mask(PermissionType.ALLOW, Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS),
}
"""The bits of the ACLs that allow an operation."""

NEW_NAME = "\0"
"""No resource has a name with this character. It stands for any name without an ACL of its own."""


class Patterns:
    """The sum of the ACLs of each literal name and prefix.

    A search costs one look into a dict, and another one for each length of a prefix.
    """

    __slots__ = ("literals", "prefixes")

    def __init__(self) -> None:
        self.literals: dict[str, int] = {}
        self.prefixes: dict[int, dict[str, int]] = {}

    def add(self, pattern_type: PatternType, name: str, number: int) -> None:
        """Add to the sum of a pattern. A pattern with the sum 0 is removed."""
        literal = pattern_type is PatternType.LITERAL
        sums = self.literals if literal else self.prefixes.setdefault(len(name), {})
        sums[name] = sums.get(name, 0) + number
        if not sums[name]:
            del sums[name]
            if not literal and not sums:
                del self.prefixes[len(name)]

    def matching(self, name: str) -> Iterator[tuple[str, int]]:
        """Yield each pattern that matches a name, and its sum. A prefix ends with `*`."""
        for literal in (name, ANY_NAME):
            if number := self.literals.get(literal):
                yield literal, number
        for length, sums in self.prefixes.items():
            if number := sums.get(name[:length]):
                yield f"{name[:length]}*", number

    def examples(self, wanted: int) -> Iterator[str]:
        """Yield a name for each pattern whose sum has one of the wanted bits. Only this pattern is about the name."""
        yield from (NEW_NAME if name == ANY_NAME else name for name, number in self.literals.items() if number & wanted)
        for sums in self.prefixes.values():
            yield from (prefix + NEW_NAME for prefix, number in sums.items() if number & wanted)


CLIENTS_MAX = 10_000

OPEN_BY_DEFAULT = frozenset({ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID})
"""What `open_by_default` applies to. Apache Kafka also opens the cluster, and with it users, ACLs and quotas: each user
could give themselves all permissions, and change the passwords of others.

Transactional ids are open, because a producer with transactions needs one. Who knows the id of another producer can end
its transaction, but could delete its topics, too.
"""

Key = tuple[ResourceType, str, str]
"""Type of resource, principal and host."""


class AclRules:
    """The index of all ACLs, which decides. Many ACLs cost no more than a few.

    `open_by_default` is Kafka's `allow.everyone.if.no.acl.found`: a topic, group or transactional id is open to all
    until an ACL applies to it. The cluster never is.
    """

    def __init__(self, acls: Iterable[AclBinding] = (), *, open_by_default: bool = False) -> None:
        self._acls: Counter[AclBinding] = Counter()  # two texts in Redis can mean the same ACL
        self._snapshot: frozenset[AclBinding] | None = None
        self.open_by_default = open_by_default
        self._rules: dict[Key, Patterns] = {}
        self._clients: dict[Key, list[tuple[Key, Patterns]]] = {}
        self._counts = {each: Patterns() for each in ResourceType}
        self.change((), acls)

    @property
    def acls(self) -> frozenset[AclBinding]:
        """All ACLs. Later changes do not affect the result."""
        if self._snapshot is None:
            self._snapshot = frozenset(self._acls)
        return self._snapshot

    def change(self, removed: Iterable[AclBinding], added: Iterable[AclBinding]) -> None:
        """Remove ACLs that were added before, and add others."""
        self._clients.clear()
        self._snapshot = None
        for changed, sign in ((removed, -1), (added, 1)):
            for acl in changed:
                self._acls[acl] += sign
                if not self._acls[acl]:
                    del self._acls[acl]
                elif sign < 0 or self._acls[acl] > 1:
                    continue
                kind, pattern_type, name, principal, host, operation, permission = acl
                key = kind, principal, normal_address(host)
                rules = self._rules.setdefault(key, Patterns())
                rules.add(pattern_type, name, sign * unit(operation, permission))
                if not (rules.literals or rules.prefixes):
                    del self._rules[key]
                self._counts[kind].add(pattern_type, name, sign)

    def allows(self, principal: str, host: str, operation: Operation, kind: ResourceType, name: str) -> bool:
        """Return True if the principal may do this with the resource, when it connects from this address."""
        return self._allow(self._rules_of(principal, host, kind), operation, kind, name)

    def allows_any(self, principal: str, host: str, operation: Operation, kind: ResourceType) -> bool:
        """Return True if there can be a resource of this type with which the principal may do this.

        One name for each pattern is enough: what denies this name also denies all others that the pattern matches.
        """
        rules = self._rules_of(principal, host, kind)
        names = itertools.chain([NEW_NAME], *(patterns.examples(ALLOWING[operation]) for _, patterns in rules))
        return any(self._allow(rules, operation, kind, name) for name in names)

    def reason(self, principal: str, host: str, operation: Operation, kind: ResourceType, name: str) -> str:
        """Return why `allows` returns False, for the audit log."""
        for (_, who, where), patterns in self._rules_of(principal, host, kind):
            for pattern, number in patterns.matching(name):
                if number & DENYING[operation]:
                    return f"an ACL for {who} from {where} denies it on {pattern}"
        return "no ACL allows it"

    def _rules_of(self, principal: str, host: str, kind: ResourceType) -> list[tuple[Key, Patterns]]:
        """Return the rules for this client. They are remembered, because a request may contain 100,000 names."""
        client = kind, principal, host
        found = self._clients.get(client)
        if found is None:
            keys = [(kind, who, where) for who in (principal, ANY_USER) for where in (normal_address(host), ANY_HOST)]
            found = [(key, self._rules[key]) for key in keys if key in self._rules]
            if len(self._clients) >= CLIENTS_MAX:
                self._clients.clear()
            self._clients[client] = found
        return found

    def _allow(
        self, rules: Sequence[tuple[Key, Patterns]], operation: Operation, kind: ResourceType, name: str
    ) -> bool:
        found = 0
        for _, patterns in rules:
            for _, number in patterns.matching(name):
                found |= number
        if found & DENYING[operation]:
            return False
        return bool(found & ALLOWING[operation]) or (
            self.open_by_default and kind in OPEN_BY_DEFAULT and not any(self._counts[kind].matching(name))
        )

"""Kafka's access control lists: what an ACL contains, which ACLs a filter matches, and which requests they allow.

An ACL allows or denies a principal an operation on the resources that its pattern matches. The rules are those of
Kafka's StandardAuthorizer:

* An ACL that denies wins over all that allow. Without an ACL that allows, the request is rejected.
* In ACLs that allow, Read, Write, Delete and Alter include Describe, and AlterConfigs includes DescribeConfigs.
* The literal name `*` matches every resource, the principal `User:*` every user, and the host `*` every address. There
  are no networks.
"""

import contextlib
import enum
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import orjson

from redbroker.security.addresses import is_address, normalize_address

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
    """One ACL: it allows or denies a principal, from a host, an operation on the resources that `name` matches."""

    resource_type: ResourceType
    pattern_type: PatternType
    name: str
    principal: str
    host: str
    operation: Operation
    permission: PermissionType

    def __str__(self) -> str:
        """Return for example "ALLOW User:alice READ on TOPIC orders* from *"."""
        pattern = f"{self.name}*" if self.pattern_type is PatternType.PREFIXED else self.name
        resource = f"{self.resource_type.name} {pattern}"
        return f"{self.permission.name} {self.principal} {self.operation.name} on {resource} from {self.host}"

    def pack(self) -> str:
        """Return the ACL as a string for Redis. Equal ACLs have equal strings."""
        return orjson.dumps(tuple(self)).decode()

    @classmethod
    def unpack(cls, packed: str | bytes) -> AclBinding:
        """Parse a string from `pack`. Raise ValueError if it is malformed."""
        fields = orjson.loads(packed)
        if not isinstance(fields, list):
            raise ValueError("an ACL is a list of its fields")
        resource_type, pattern_type, name, principal, host, operation, permission = fields
        return cls(
            resource_type=ResourceType(resource_type),
            pattern_type=PatternType(pattern_type),
            name=str(name),
            principal=str(principal),
            host=str(host),
            operation=Operation(operation),
            permission=PermissionType(permission),
        )

    def find_problem(self) -> str | None:
        """Return a sentence that says why the ACL is invalid, or None if it is valid.

        Unlike Kafka, this rejects host names. Kafka stores such ACLs, but they never match.
        """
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
        principal_type, colon, user = self.principal.partition(":")
        if not (principal_type and colon and user):
            return "The principal must have a type and a name, for example User:alice."
        if self.host != ANY_HOST and not is_address(self.host):
            return "The host must be an IP address, or * for all. Networks and host names are not supported."
        return None


def unpack_acls(packed_acls: Iterable[str]) -> dict[str, AclBinding | None]:
    """Parse stored ACLs, and return each one under the string that it was parsed from.

    The value is None for a string that cannot be parsed, perhaps because a newer version has stored it.
    """
    acls: dict[str, AclBinding | None] = dict.fromkeys(packed_acls)
    for packed in acls:
        with contextlib.suppress(ValueError):
            acls[packed] = AclBinding.unpack(packed)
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
        """Return True if the names are equal or, with MATCH, if the ACL applies to a resource of the filter's name."""
        assert self.name is not None
        if self.pattern_type is not PatternType.MATCH:
            return self.name == acl.name
        if acl.pattern_type is PatternType.PREFIXED:
            return self.name.startswith(acl.name)
        return acl.name in (self.name, ANY_NAME)


# The index keeps all ACLs of a pattern in one integer, their "sum". A sum is a row of counters: one for each operation
# that is allowed, then one for each that is denied. An ACL is added or removed with + or -, and checked with &.

COUNTER_BITS = 16
"""The width of a counter. It counts equal ACLs, which exist only if one address was written in several ways."""
FIRST_DENY_COUNTER = 16
"""The counters of ACLs that deny follow those of ACLs that allow. All values of `Operation` are smaller."""


def encode_acl(operation: Operation, permission: PermissionType) -> int:
    """Return the integer that one ACL adds to the sum of the ACLs of its pattern.

    A sum of ACLs is one integer that holds a row of counters, each `COUNTER_BITS` wide: one for each operation that is
    allowed, then one for each that is denied. The result has a 1 in the counter for this operation and permission type.
    """
    counter_index = operation if permission is PermissionType.ALLOW else FIRST_DENY_COUNTER + operation
    return 1 << (COUNTER_BITS * counter_index)


def build_mask(permission: PermissionType, *operations: Operation) -> int:
    """Return a mask that tests a sum of ACLs for one with this permission type and one of these operations.

    A sum of ACLs is one integer that holds a row of counters, each `COUNTER_BITS` wide: one for each operation that is
    allowed, then one for each that is denied. The mask has all bits of the counters for `operations` and for
    `Operation.ALL`, so `acl_sum & mask` is not 0 if there is such an ACL.
    """
    lowest_bits = sum(encode_acl(operation, permission) for operation in (Operation.ALL, *operations))
    full_counter = (1 << COUNTER_BITS) - 1
    return lowest_bits * full_counter  # fills each counter whose lowest bit is set


DENYING_BITS = {operation: build_mask(PermissionType.DENY, operation) for operation in Operation}
"""The bits of the ACLs that deny an operation."""
ALLOWING_BITS = {operation: build_mask(PermissionType.ALLOW, operation) for operation in Operation} | {
    Operation.DESCRIBE: build_mask(
        PermissionType.ALLOW, Operation.DESCRIBE, Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER
    ),
    Operation.DESCRIBE_CONFIGS: build_mask(PermissionType.ALLOW, Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS),
}
"""The bits of the ACLs that allow an operation."""

UNUSED_NAME = "\0"
"""No resource has a name with this character. It stands for any name without an ACL of its own."""


class PatternSums:
    """An integer for each resource pattern, that is, for each literal name and each prefix.

    The integer is either the sum of `encode_acl` over the pattern's ACLs, or just their number. Finding the patterns
    that match a name costs two dict lookups for the literals, and one for each different length of the prefixes.
    """

    __slots__ = ("literals", "prefixes_by_length")

    def __init__(self) -> None:
        self.literals: dict[str, int] = {}
        self.prefixes_by_length: dict[int, dict[str, int]] = {}

    def add(self, pattern_type: PatternType, name: str, amount: int) -> None:
        """Add an amount, which may be negative, to the sum of a pattern. Remove the pattern if its sum becomes 0."""
        is_literal = pattern_type is PatternType.LITERAL
        sums = self.literals if is_literal else self.prefixes_by_length.setdefault(len(name), {})
        sums[name] = sums.get(name, 0) + amount
        if not sums[name]:
            del sums[name]
            if not is_literal and not sums:
                del self.prefixes_by_length[len(name)]

    def find_matching(self, name: str) -> Iterator[tuple[str, int]]:
        """Yield each pattern that matches the name of a resource, with its sum. A prefix is yielded as `prefix*`."""
        for literal in (name, ANY_NAME):
            if acl_sum := self.literals.get(literal):
                yield literal, acl_sum
        for length, sums in self.prefixes_by_length.items():
            if acl_sum := sums.get(name[:length]):
                yield f"{name[:length]}*", acl_sum

    def generate_example_names(self, mask: int) -> Iterator[str]:
        """Yield a resource name for each pattern that has one of the ACLs which `mask` selects.

        The pattern matches its example name, but no narrower pattern does. For `*` and for prefixes, this is achieved
        with `UNUSED_NAME`, a character that no real name contains.
        """
        for name, acl_sum in self.literals.items():
            if acl_sum & mask:
                yield UNUSED_NAME if name == ANY_NAME else name
        for sums in self.prefixes_by_length.values():
            for prefix, acl_sum in sums.items():
                if acl_sum & mask:
                    yield prefix + UNUSED_NAME


CACHED_CLIENTS_MAX = 10_000

OPEN_BY_DEFAULT = frozenset({ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID})
"""What `open_by_default` applies to. Apache Kafka also opens the cluster, and with it users, ACLs and quotas: each user
could give themselves all permissions, and change the passwords of others.

Transactional ids are open, because a producer with transactions needs one. Who knows the id of another producer can end
its transaction, but could delete its topics, too.
"""

RuleKey = tuple[ResourceType, str, str]
"""Type of resource, principal and host."""
ClientRules = list[tuple[RuleKey, PatternSums]]
"""The ACLs that apply to one client and type of resource: for its principal or all users, and its host or all hosts."""


class AclRules:
    """An index of all ACLs, which decides whether a request is allowed. Many ACLs cost no more than a few.

    `open_by_default` is Kafka's `allow.everyone.if.no.acl.found`: a topic, group or transactional id is open to all
    until an ACL applies to it. The cluster never is.
    """

    def __init__(self, acls: Iterable[AclBinding] = (), *, open_by_default: bool = False) -> None:
        self._copy_counts: Counter[AclBinding] = Counter()  # two strings in Redis can mean the same ACL
        self._snapshot: frozenset[AclBinding] | None = None
        self.open_by_default = open_by_default
        self._index: dict[RuleKey, PatternSums] = {}
        self._client_rules_cache: dict[RuleKey, ClientRules] = {}
        # How many ACLs each pattern has, of all principals. Only a resource without any is open by default.
        self._acl_counts = {resource_type: PatternSums() for resource_type in ResourceType}
        self.change(removed=(), added=acls)

    @property
    def acls(self) -> frozenset[AclBinding]:
        """All ACLs. Later changes do not affect the result."""
        if self._snapshot is None:
            self._snapshot = frozenset(self._copy_counts)
        return self._snapshot

    def change(self, removed: Iterable[AclBinding], added: Iterable[AclBinding]) -> None:
        """Remove ACLs that were added before, and add others. One that was added twice must be removed twice."""
        self._client_rules_cache.clear()
        self._snapshot = None
        for acl in removed:
            self._copy_counts[acl] -= 1
            if self._copy_counts[acl] == 0:
                del self._copy_counts[acl]
                self._update_index(acl, sign=-1)
        for acl in added:
            self._copy_counts[acl] += 1
            if self._copy_counts[acl] == 1:
                self._update_index(acl, sign=1)

    def _update_index(self, acl: AclBinding, sign: int) -> None:
        """Add an ACL to the index if `sign` is 1, or remove it if `sign` is -1.

        The index encodes all ACLs of a pattern as one integer, so this adds or subtracts the ACL's value.
        """
        key = acl.resource_type, acl.principal, normalize_address(acl.host)
        patterns = self._index.setdefault(key, PatternSums())
        patterns.add(acl.pattern_type, acl.name, sign * encode_acl(acl.operation, acl.permission))
        if not (patterns.literals or patterns.prefixes_by_length):
            del self._index[key]
        self._acl_counts[acl.resource_type].add(acl.pattern_type, acl.name, sign)

    def allows(self, principal: str, host: str, operation: Operation, resource_type: ResourceType, name: str) -> bool:
        """Return True if the principal may do this with the resource, when it connects from this address."""
        rules = self._find_client_rules(principal, host, resource_type)
        return self._is_allowed(rules, operation, resource_type, name)

    def allows_any(self, principal: str, host: str, operation: Operation, resource_type: ResourceType) -> bool:
        """Return True if there can be a resource of this type with which the principal may do this.

        It tries one example name for each pattern that allows the operation. That is enough: no narrower pattern
        matches the example, so an ACL that denies it also denies all other names that the pattern matches. It also
        tries `UNUSED_NAME`, which stands for a resource without ACLs of its own, because that may be open by default.
        """
        rules = self._find_client_rules(principal, host, resource_type)
        examples = [patterns.generate_example_names(ALLOWING_BITS[operation]) for _, patterns in rules]
        names = itertools.chain([UNUSED_NAME], *examples)
        return any(self._is_allowed(rules, operation, resource_type, name) for name in names)

    def explain_denial(
        self, principal: str, host: str, operation: Operation, resource_type: ResourceType, name: str
    ) -> str:
        """Return why `allows` returns False, for the audit log."""
        for (_, acl_principal, acl_host), patterns in self._find_client_rules(principal, host, resource_type):
            for pattern, acl_sum in patterns.find_matching(name):
                if acl_sum & DENYING_BITS[operation]:
                    return f"an ACL for {acl_principal} from {acl_host} denies it on {pattern}"
        return "no ACL allows it"

    def _find_client_rules(self, principal: str, host: str, resource_type: ResourceType) -> ClientRules:
        """Return the ACLs for this principal or all users, and for this host or all hosts.

        The result is cached, because a request may need it for each of 100,000 resource names.
        """
        cache_key = resource_type, principal, host
        rules = self._client_rules_cache.get(cache_key)
        if rules is None:
            keys = itertools.product([resource_type], (principal, ANY_USER), (normalize_address(host), ANY_HOST))
            rules = [(key, self._index[key]) for key in keys if key in self._index]
            if len(self._client_rules_cache) >= CACHED_CLIENTS_MAX:
                self._client_rules_cache.clear()
            self._client_rules_cache[cache_key] = rules
        return rules

    def _is_allowed(self, rules: ClientRules, operation: Operation, resource_type: ResourceType, name: str) -> bool:
        """Return True if none of the rules denies the operation, and one allows it or the resource is open to all."""
        # An `acl_sum` encodes all ACLs of one pattern as bits: see `encode_acl`.
        matching_bits = 0
        for _, patterns in rules:
            for _, acl_sum in patterns.find_matching(name):
                matching_bits |= acl_sum
        if matching_bits & DENYING_BITS[operation]:
            return False
        if matching_bits & ALLOWING_BITS[operation]:
            return True
        if not self.open_by_default or resource_type not in OPEN_BY_DEFAULT:
            return False
        has_acls = any(self._acl_counts[resource_type].find_matching(name))
        return not has_acls

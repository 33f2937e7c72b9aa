"""The index of ACLs decides as Kafka's documentation says, and its cost does not grow with the number of ACLs."""

import time
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.security.acls import (
    AclBinding,
    AclFilter,
    AclRules,
    Operation,
    PatternType,
    PermissionType,
    ResourceType,
)
from tests.support.repetitions import quick_examples

pytestmark = pytest.mark.slow


ALLOW = PermissionType.ALLOW
DENY = PermissionType.DENY
LITERAL = PatternType.LITERAL
PREFIXED = PatternType.PREFIXED
TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP

names = st.text("ab", min_size=1, max_size=3)
principals = st.sampled_from(["User:a", "User:b"])
hosts = st.sampled_from(["10.0.0.1", "::1"])
operations = st.sampled_from([each for each in Operation if each > Operation.ALL])
bindings = st.builds(
    AclBinding,
    st.sampled_from([TOPIC, GROUP]),
    st.sampled_from([LITERAL, PREFIXED]),
    names | st.just("*"),
    principals | st.just("User:*"),
    st.sampled_from(["*", "10.0.0.1", "::1", "0:0:0:0:0:0:0:1", "::ffff:10.0.0.1"]),
    operations | st.just(Operation.ALL),
    st.sampled_from([ALLOW, DENY]),
)
acl_sets = st.frozensets(bindings, max_size=12)

SAME_ADDRESS = {"10.0.0.1": {"10.0.0.1", "::ffff:10.0.0.1", "*"}, "::1": {"::1", "0:0:0:0:0:0:0:1", "*"}}
INCLUDED = {
    Operation.DESCRIBE: {Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER},
    Operation.DESCRIBE_CONFIGS: {Operation.ALTER_CONFIGS},
}


def naive(
    acls: Iterable[AclBinding],
    open_by_default: bool,
    principal: str,
    host: str,
    operation: Operation,
    kind: ResourceType,
    name: str,
) -> bool:
    """Decide as Kafka's documentation describes it, one ACL after another."""
    about = [
        acl
        for acl in acls
        if acl.resource_type == kind
        and (name.startswith(acl.name) if acl.pattern_type == PREFIXED else acl.name in (name, "*"))
    ]
    if not about:
        return open_by_default
    mine = [acl for acl in about if acl.principal in (principal, "User:*") and acl.host in SAME_ADDRESS[host]]
    if any(acl.permission == DENY and acl.operation in (operation, Operation.ALL) for acl in mine):
        return False
    enough = {operation, Operation.ALL} | INCLUDED.get(operation, set())
    return any(acl.permission == ALLOW and acl.operation in enough for acl in mine)


@quick_examples(20)
@given(acl_sets, acl_sets, st.booleans(), principals, hosts, operations, names)
def test_the_index_decides_like_a_search_through_all_acls(
    before: frozenset[AclBinding],
    acls: frozenset[AclBinding],
    open_by_default: bool,
    principal: str,
    host: str,
    operation: Operation,
    name: str,
) -> None:
    rules = AclRules(before, open_by_default=open_by_default)
    rules.change((), acls)  # some are there twice
    rules.change(before, ())
    assert rules.acls == acls
    asked = principal, host, operation, TOPIC
    assert rules.allows(*asked, name) == naive(acls, open_by_default, *asked, name)
    names = {*(acl.name for acl in acls), *(acl.name + "~" for acl in acls), "~"} - {"*"}
    assert rules.allows_any(*asked) == any(naive(acls, open_by_default, *asked, each) for each in names)


@pytest.mark.parametrize("kind", ResourceType)
def test_only_data_is_open_without_acls(kind: ResourceType) -> None:
    asked = "User:a", "::1", Operation.ALTER, kind
    rules = AclRules(open_by_default=True)
    data = {TOPIC, GROUP, ResourceType.TRANSACTIONAL_ID}
    assert rules.allows(*asked, "a") == rules.allows_any(*asked) == (kind in data)


@given(bindings)
def test_an_acl_is_stored_as_text(acl: AclBinding) -> None:
    assert AclBinding.unpack(acl.pack().encode()) == acl
    assert acl.find_problem() is None


@quick_examples(20)
@given(acl_sets, names)
def test_match_finds_the_acls_that_apply_to_a_resource(acls: frozenset[AclBinding], name: str) -> None:
    found = {acl for acl in acls if AclFilter(TOPIC, PatternType.MATCH, name).matches(acl)}
    rest = acls - found
    for principal in ("User:a", "User:b"):
        asked = principal, "::1", Operation.READ, TOPIC, name
        assert AclRules(found).allows(*asked) == AclRules(acls).allows(*asked)
        assert AclRules(rest, open_by_default=True).allows(*asked)


def test_the_reason_names_the_acl_that_denies() -> None:
    asked = "User:a", "::1", Operation.READ, TOPIC, "orders"
    assert AclRules().explain_denial(*asked) == "no ACL allows it"
    rules = AclRules([AclBinding(TOPIC, PREFIXED, "or", "User:*", "::1", Operation.ALL, DENY)])
    assert rules.explain_denial(*asked) == "an ACL for User:* from ::1 denies it on or*"


def test_a_filter_compares_each_field() -> None:
    acl = AclBinding(TOPIC, PREFIXED, "or", "User:a", "*", Operation.READ, ALLOW)
    assert AclFilter().matches(acl)
    assert AclFilter(*acl).matches(acl)
    assert AclFilter(name="or").matches(acl)
    assert not AclFilter(name="orders").matches(acl)
    others = (GROUP, LITERAL, "o", "User:b", "::1", Operation.WRITE, DENY)
    for field, other in zip(acl._fields, others, strict=True):
        assert not AclFilter(**{field: other}).matches(acl)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "change",
    [
        {"resource_type": ResourceType.ANY},
        {"resource_type": ResourceType.CLUSTER},
        {"name": ""},
        {"pattern_type": PatternType.ANY},
        {"pattern_type": PatternType.MATCH},
        {"permission": PermissionType.ANY},
        {"operation": Operation.ANY},
        {"principal": "alice"},
        {"principal": "User:"},
        {"principal": ":alice"},
        {"host": "10.0.0.0/8"},
        {"host": "example.org"},
        {"host": ""},
    ],
    ids=str,
)
def test_a_mistake_is_explained(change: dict[str, object]) -> None:
    acl = AclBinding(TOPIC, LITERAL, "orders", "User:a", "*", Operation.READ, ALLOW)
    assert acl.find_problem() is None
    assert acl._replace(**change).find_problem()  # type: ignore[arg-type]


def test_ten_thousand_acls_cost_no_more_than_ten() -> None:
    def nanoseconds(count: int) -> float:
        acls = [
            AclBinding(TOPIC, pattern_type, f"topic-{number:05}", principal, "*", Operation.READ, ALLOW)
            for number in range(count // 4)
            for pattern_type in (LITERAL, PREFIXED)
            for principal in ("User:a", f"User:{number}")
        ]
        rules = AclRules(acls)
        best = float("inf")
        for _ in range(5):
            started = time.thread_time_ns()
            for _ in range(200):
                rules.allows("User:a", "10.0.0.1", Operation.READ, TOPIC, "topic-00001")
            best = min(best, time.thread_time_ns() - started)
        return best / 200

    assert nanoseconds(10_000) < 3 * nanoseconds(12)

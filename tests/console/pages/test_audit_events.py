"""Each event has a sentence, and a team learns no name of another team from it."""

import pytest

from redbroker.console.access import Permission
from redbroker.console.pages.audit_events import (
    build_sentence,
    get_topic_names,
    restrict_for_operator,
    restrict_for_team,
)

BOB = {"event": "changed", "principal": "User:bob", "host": "10.0.0.8", "listener": "public"}
SHOWN = {"event": "changed", "principal": "User:bob"}


def describes(permission: Permission, name: str) -> bool:
    """The permissions of a team that may describe what begins with `a.`, and the configs of `a.open`."""
    return name == "a.open" if "CONFIGS" in permission.name else name.startswith("a.")


@pytest.mark.parametrize(
    ("fields", "seen"),
    [
        ({"topic": "a.x", "partitions": "3", "later": "b.x"}, {"topic": "a.x", "partitions": "3"}),
        ({"topic": "b.x"}, None),
        ({"topic": "a.x", "group": "b.x"}, None),
        ({"group": "b.x", "offsets": "a.x:0=1"}, None),
        ({"group": "a.x", "offsets": "b.x:0=1 a.x:0=2"}, {"group": "a.x", "offsets": "a.x:0=2"}),
        ({"group": "a.x", "topics": "b.x 7"}, {"group": "a.x"}),
        ({"group": "a.x", "topics": "b" * 496 + " a.x"}, {"group": "a.x"}),
        ({"topic": "a.dlq", "to": "b.x, a.x"}, {"topic": "a.dlq", "to": "a.x"}),
        ({"topic": "a.x", "set": "retention.ms=1"}, {"topic": "a.x"}),
        ({"topic": "a.open", "set": "retention.ms=1"}, {"topic": "a.open", "set": "retention.ms=1"}),
        ({"topic": "a.x", "error": "Redis at 10.0.0.1:6379 hangs"}, {"topic": "a.x", "error": ""}),
        ({"producer_id": "7", "partitions": "a.x:0 b.x:0"}, {"producer_id": "7", "partitions": "a.x:0"}),
        ({"producer_id": "7", "partitions": "b.x:0"}, None),
        ({"transactional_id": "b.x"}, None),
        ({"queue": "a.x", "job": "order-7"}, {"queue": "a.x"}),
        ({"application": "b.x"}, None),
        ({"acl": "ALLOW User:eve READ on TOPIC a.x from *"}, None),
        ({"set": "num.partitions=3"}, None),
        ({"event": "denied", "topic": "a.x", "resource": "Topic:a.x"}, None),
        ({"event": "login_failed", "user": "a.x"}, None),
    ],
)
def test_a_team_sees_the_changes_of_its_resources(fields: dict[str, str], seen: dict[str, str] | None) -> None:
    assert restrict_for_team(BOB | fields, describes) == (seen and SHOWN | seen)


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        (
            {"change": "change configs", "group": "g", "resource": "Group:g", "set": "a=1", "unset": ""},
            "bob changed configs of the group g; set",
        ),
        ({"change": "change configs", "resource": "Broker:"}, "bob changed configs of the cluster; resource"),
        ({"change": "set quota to 1e+06", "quota": "q", "entity": "a"}, "bob set the quota q of a to 1,000,000"),
        ({"change": "delete group", "group": "{group} {who}"}, "bob deleted the group {group} {who}"),
        ({"change": "delete group"}, "bob made the change delete group"),
        ({"change": "add voter", "voter": "v"}, "bob made the change add voter; voter"),
        ({"event": "denied", "operation": "Read", "resource": "Topic:a:b"}, "bob was denied Read on the topic a:b"),
        ({"event": "login_failed", "principal": "User:ANONYMOUS", "user": ""}, " failed to log in"),
        ({"event": "later"}, "bob caused the event later"),
    ],
)
def test_an_event_is_a_sentence(fields: dict[str, str], words: str) -> None:
    sentence = build_sentence(BOB | fields)
    assert "; ".join([f"{sentence.who} " + "".join(text for _, text in sentence.words), *sentence.details]) == words


def test_a_number_of_partitions_is_no_topic() -> None:
    assert get_topic_names({"topic": "a", "partitions": "3", "offsets": "7:0=1", "resource": "Group:g"}) == {"a", "7"}


@pytest.mark.parametrize(
    ("fields", "permission"),
    [
        ({"change": "set quota to 77", "quota": "producer_byte_rate"}, Permission.DESCRIBE_CONFIGS_CLUSTER),
        ({"change": "change configs", "set": "num.partitions=77"}, Permission.DESCRIBE_CONFIGS_CLUSTER),
        ({"change": "change configs", "topic": "orders", "set": "retention.ms=77"}, Permission.DESCRIBE_CONFIGS_TOPIC),
    ],
)
def test_quotas_and_configs_need_their_own_permission(fields: dict[str, str], permission: Permission) -> None:
    assert restrict_for_operator(fields, lambda asked, _: asked is permission) == fields
    assert "77" not in str(restrict_for_operator(fields, lambda asked, _: asked is not permission))


@pytest.mark.parametrize(
    ("fields", "seen"),
    [
        ({"group": "a.x", "offsets": "b.x:0=1 a.x:0=2"}, {"group": "a.x", "offsets": "b.x:0 a.x:0=2"}),
        ({"group": "b.x", "offsets": "a.x:0=2"}, {"group": "b.x", "offsets": "a.x:0"}),
        ({"topic": "b.x", "before": "b.x:0=2"}, {"topic": "b.x", "before": "b.x:0"}),
        ({"topic": "b.x", "offset": "2"}, {"topic": "b.x"}),
    ],
)
def test_offsets_need_describe_on_their_group_and_topic(fields: dict[str, str], seen: dict[str, str]) -> None:
    assert restrict_for_operator(fields, describes) == seen

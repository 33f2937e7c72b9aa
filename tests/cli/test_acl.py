"""`redbroker acl`: the most frequent needs, each with one command."""

import shlex
from pathlib import Path

import pytest

from redbroker.broker.authorizer import CLUSTER_NAME, ResourceType
from redbroker.security.permissions import Permission
from tests.support.command import Result, as_json, command, failure

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("storage")]


def add(*words: str) -> set[str]:
    """Add ACLs and return them in short form. A single argument is a whole command line."""
    result = command("acl", "add", *(words if len(words) > 1 else words[0].split()), "--format", "json")
    assert result.code == 0, result.err
    return short(result)


def short(result: Result) -> set[str]:
    return {
        f"{acl['permission']} {acl['principal']} {acl['operation']} {acl['resource_type']} {acl['pattern_type']}"
        f" {acl['name']} {acl['host']}"
        for acl in result.json
    }


def test_a_producer() -> None:
    assert add("alice --producer --topic orders") == {
        f"ALLOW User:alice {operation} TOPIC LITERAL orders *" for operation in ("WRITE", "DESCRIBE", "CREATE")
    }


def test_a_consumer_with_its_group() -> None:
    assert add("alice --consumer --topic orders --group billing") == {
        "ALLOW User:alice READ TOPIC LITERAL orders *",
        "ALLOW User:alice DESCRIBE TOPIC LITERAL orders *",
        "ALLOW User:alice READ GROUP LITERAL billing *",
    }


def test_everything_with_a_prefix() -> None:
    assert add("team --operation all --topic team.* --group team.*") == {
        "ALLOW User:team ALL TOPIC PREFIXED team. *",
        "ALLOW User:team ALL GROUP PREFIXED team. *",
    }


@pytest.mark.parametrize("right", Permission)
def test_the_error_for_a_missing_right_contains_the_command_that_adds_it(right: Permission) -> None:
    name = {ResourceType.CLUSTER: CLUSTER_NAME, ResourceType.TOPIC: "orders"}.get(right.resource_type, "it's mine, too")
    message = right.format_missing("User:CN=a b,O=Acme", name)
    added = add(*shlex.split(message.partition("redbroker acl add ")[2]))
    kind = right.resource_type.name
    operation = right.operation.name
    assert added == {f"ALLOW User:CN=a b,O=Acme {operation} {kind} LITERAL {name} *"}


def test_an_address_is_denied_for_all_users() -> None:
    assert add("* --deny -o all --topic * --host 10.0.0.7") == {"DENY User:* ALL TOPIC LITERAL * 10.0.0.7"}


def test_the_list_shows_the_acls_that_apply_to_a_user_or_a_resource() -> None:
    assert "no ACLs yet" in command("acl", "list").out
    add("alice -o read -o describe --topic orders")
    add("* -o describe --topic or*")
    add("bob -o describe-configs --cluster")
    lines = [line.split() for line in command("acl", "list", "--topic", "orders").lines]
    assert lines[0] == ["user", "permission", "operations", "resource", "name", "host"]
    assert lines[2:] == [
        ["*", "allow", "describe", "topic", "or*", "*"],
        ["alice", "allow", "read,", "describe", "topic", "orders", "*"],
    ]
    assert short(command("acl", "list", "User:bob", "--format", "json")) == {
        "ALLOW User:bob DESCRIBE_CONFIGS CLUSTER LITERAL kafka-cluster *",
        "ALLOW User:* DESCRIBE TOPIC PREFIXED or *",
    }


def test_a_name_without_a_password_is_reported(tmp_path: Path) -> None:
    """It may be a typing error, or the short name of a client certificate."""
    assert "no password for svc yet" in command("acl", "add", "svc", "-o", "read", "--topic", "orders").err
    (tmp_path / "password").write_text("secret")
    command("user", "create", "svc", "--password-file", str(tmp_path / "password"))
    for user in ("svc", "User:svc", "*", "ANONYMOUS", "CN=svc,O=Acme"):
        assert not command("acl", "add", user, "-o", "read", "--topic", "orders").err


def test_the_list_names_super_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_SUPER_USERS", "operator")
    assert "operator is in super_users" in command("acl", "list", "User:operator", "--topic", "orders").err
    assert not command("acl", "list", "alice", "--topic", "orders").err


def test_remove_takes_the_flags_of_add_or_removes_all_of_a_user() -> None:
    add("alice --producer --topic orders")
    add("alice --consumer --topic orders --group billing")
    assert command("acl", "remove", "alice", "--producer", "--topic", "orders", "--yes").lines[-1] == "removed 3 ACLs"
    assert len(as_json("acl", "list")) == 2
    assert command("acl", "remove", "alice", "--dry-run").lines[-1] == "dry run: remove 2 ACLs"
    assert command("acl", "remove", "alice").code == 2  # it cannot ask
    assert len(as_json("acl", "remove", "alice", "--yes")) == 2
    assert as_json("acl", "list") == []


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("add alice --topic orders", "--producer, --consumer or --operation"),
        ("add alice --producer", "--topic"),
        ("add alice --consumer --topic orders", "--group"),
        ("add alice -o reed --topic orders", "did you mean read"),
        ("add alice -o create --group billing", "create does not apply to a group"),
        ("add alice -o read --topic orders --host 10.0.0.0/8", "IP address"),
        ("add alice -o read --topic orders,payments", "no topic can have the name 'orders,payments'"),
        ("add alice -o read --topic **", "no topic can have the name '*'"),
        ("add alice,bob -o read --topic orders", "acl add takes one name"),
        ("add ali* -o read --topic orders", "acl add takes one name"),
        ("add alice -o read --topic ord*rs", "write * only at the end"),
        ("add alice -o read --topic orders* --topic ord*rs*", "no topic can have the name 'ord*rs'"),
        ("add alice,bob -o read --topic orders --dry-run", "acl add takes one name"),
        ("add alice -o write --transactional-id a*b", "--transactional-id takes one name"),
        ("remove", "name a user or a resource"),
        ("remove --topic orders -o read", "needs the user"),
    ],
)
def test_a_wrong_command_line_is_explained(words: str, sentence: str) -> None:
    assert sentence in failure(2, "acl", *words.split())


def test_a_group_may_have_a_comma() -> None:
    added = command("acl", "add", "alice", "-o", "read", "--group", "billing,shipping")
    assert (added.code, "is one name with a comma" in added.err) == (0, True)


@pytest.mark.parametrize(
    ("words", "notes"),
    [
        ("--producer --topic orders --group billing", ["no permission for the group billing; fix: add --consumer"]),
        (
            "--consumer --topic orders --group billing --transactional-id b --cluster",
            ["no permission for the transactional id b; fix: add --producer", "cluster; fix: add --operation NAME"],
        ),
        ("-o all --topic orders --group billing", []),
    ],
)
def test_a_resource_that_needs_another_flag_is_named(words: str, notes: list[str]) -> None:
    """Scripts with such a flag continue to work."""
    added = command("acl", "add", "CN=alice", *words.split())
    assert added.code == 0
    assert len(added.err.splitlines()) == len(notes)
    assert all(note in added.err for note in notes)


def test_the_subject_of_a_certificate_may_have_commas_and_a_star() -> None:
    assert command("acl", "add", "CN=*.example.com,O=Acme", "-o", "read", "--topic", "orders").code == 0
    assert command("quota", "set", "--user", "CN=*.example.com,O=Acme", "--produce", "10MB/s").code == 0

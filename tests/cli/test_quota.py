"""`redbroker quota` on a real server."""

import functools

import pytest

from tests.support.command import as_json, command
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("storage")]

quota = functools.partial(command, "quota")


def test_quotas_are_set_listed_and_removed() -> None:
    assert "10 MB/s" in quota("set", "--user", "alice", "--produce", "10MB/s", "--fetch", "1.5MiB").out
    quota("set", "--user", "*", "--client-id", "etl", "--request-time", "50%", "--topic-changes", "5")
    quota("set", "--ip", "*", "--connections", "20/s")
    alice, address, each = sorted(as_json("quota", "list"), key=lambda row: str(row["user"]))[::-1][:3]
    rows = {(row["user"], row["client_id"], row["ip"]): row for row in (alice, address, each)}
    assert rows["alice", None, None]["producer_byte_rate"] == 10_000_000
    assert rows["alice", None, None]["consumer_byte_rate"] == 1.5 * 2**20
    assert rows["*", "etl", None]["request_percentage"] == 50
    assert rows["*", "etl", None]["controller_mutation_rate"] == 5
    assert rows[None, None, "*"]["connection_creation_rate"] == 20
    assert "1536 KiB/s" in quota("list").out
    assert quota("remove", "--user", "alice").out == "removed\n"
    assert "there was no quota" in quota("remove", "--user", "alice").err
    assert len(as_json("quota", "list")) == 2


def test_all_quotas_of_an_entity_are_removed_also_unknown_ones(valkey: Server) -> None:
    quota("set", "--user", "alice", "--fetch", "1MB/s")
    fields = 'later:["alice",null,null]', 'later:["bob",null,null]'
    valkey.command("HSET", "rb-security:{meta}:quotas", fields[0], 5, fields[1], 5)
    assert quota("remove", "--user", "alice").out == "removed\n"
    assert valkey.command("HKEYS", "rb-security:{meta}:quotas") == [fields[1].encode()]


def test_a_principal_names_its_user() -> None:
    """A quota of the user `User:alice` would limit no client."""
    quota("set", "--user", "User:alice", "--fetch", "1MB/s")
    assert [row["user"] for row in as_json("quota", "list")] == ["alice"]
    assert quota("remove", "--user", "User:alice").out == "removed\n"


@pytest.mark.parametrize(
    "words, code",
    [
        (["set", "--produce", "1MB/s"], 2),
        (["set", "--user", "alice"], 2),
        (["set", "--user", "alice", "--produce", "fast"], 2),
        (["set", "--user", "alice", "--produce", "50%"], 2),
        (["set", "--user", "alice", "--fetch", "10Mbps"], 2),
        (["set", "--user", "alice", "--request-time", "10MB/s"], 2),
        (["set", "--user", "alice", "--topic-changes", "5%"], 2),
        (["set", "--ip", "*", "--connections", "5kB/s"], 2),
        (["set", "--user", "alice,bob", "--produce", "1MB/s"], 2),
        (["set", "--client-id", "etl-*", "--produce", "1MB/s"], 2),
        (["set", "--user", "alice", "--produce", "0"], 1),
        (["set", "--user", "alice", "--connections", "5"], 1),
        (["set", "--ip", "1.2.3.400", "--connections", "5"], 1),
    ],
)
def test_wrong_command_lines_change_nothing(words: list[str], code: int) -> None:
    result = quota(*words)
    assert result.code == code and result.err
    assert as_json("quota", "list") == []

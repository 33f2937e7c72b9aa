"""`redbroker topic` on a real server."""

import functools
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.command import Result, as_json, command, failure
from tests.support.servers import Server, started, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("storage")]

topic = functools.partial(command, "topic")


@pytest.fixture
def lines(tmp_path: Path) -> Callable[[int], Result]:
    """A function that sends numbered lines to partition 0 of `orders`."""

    def append(count: int) -> Result:
        file = tmp_path / "lines"
        file.write_text("".join(f"{number}\n" for number in range(count)))
        return command("produce", "orders", "-p", "0", "--file", str(file))

    return append


def test_a_topic_is_created_listed_described_and_deleted() -> None:
    assert topic("create", "orders", "-p", "3", "-c", "retention.ms=7d").code == 0
    assert as_json("topic", "list") == [{"topic": "orders", "partitions": 3}]
    described = as_json("topic", "describe", "orders")
    assert described["configs"] == {"retention.ms": "604800000"}
    assert [row["partition"] for row in described["partitions"]] == [0, 1, 2]
    assert all(row["memory"] > 0 for row in described["partitions"])
    assert "3 partitions" in topic("describe", "orders").out
    assert topic("delete", "orders", "--yes").out == "deleted orders\n"
    assert as_json("topic", "list") == []


def test_creating_a_topic_twice_fails_without_if_not_exists() -> None:
    topic("create", "orders")
    again = topic("create", "orders")
    assert again.code == 1
    assert again.err.startswith("redbroker: TOPIC_ALREADY_EXISTS")
    assert topic("create", "orders", "--if-not-exists").code == 0


def test_the_error_for_an_unknown_topic_suggests_a_similar_name() -> None:
    topic("create", "orders")
    assert "did you mean orders?" in failure(1, "topic", "describe", "oders")


def test_without_a_terminal_nothing_is_deleted_without_yes(lines: Callable[[int], Result]) -> None:
    topic("create", "orders", "-p", "1")
    lines(5)
    assert "5 records" in failure(2, "topic", "delete", "orders")
    assert topic("delete", "orders", "--dry-run").out == "dry run: delete orders with 5 records\n"
    deletion = as_json("topic", "delete", "orders", "--dry-run")
    assert deletion == {"dry_run": "delete orders with 5 records", "topics": ["orders"], "records": 5}
    trim = as_json("topic", "trim", "orders", "--before", "2", "--dry-run")
    assert trim == {"dry_run": "delete 2 records of orders", "topic": "orders", "records": 2}
    assert as_json("topic", "list", "--sizes")[0]["records"] == 5


@pytest.mark.parametrize("left", [(), ("SET", "rb:{orders:0}:state", "a group")])
def test_a_topic_can_be_deleted_although_redis_has_lost_a_part(
    lines: Callable[[int], Result], valkey: Server, left: tuple[str, ...]
) -> None:
    topic("create", "orders", "-p", "2")
    lines(5)
    valkey.command("DEL", "rb:{orders:0}:state")
    if left:
        valkey.command(*left)
    assert topic("describe", "orders").code == 1
    assert topic("delete", "orders", "--yes").out == "deleted orders\n"
    assert topic("create", "orders", "-p", "1").code == lines(5).code == 0
    assert as_json("topic", "list", "--sizes")[0]["records"] == 5


def test_partitions_can_be_added_but_not_removed() -> None:
    topic("create", "orders", "-p", "2")
    assert topic("add-partitions", "orders", "--to", "4", "--dry-run").code == 0
    assert as_json("topic", "list")[0]["partitions"] == 2
    assert topic("add-partitions", "orders", "--to", "4").code == 0
    assert as_json("topic", "list")[0]["partitions"] == 4
    assert "INVALID_PARTITIONS" in failure(1, "topic", "add-partitions", "orders", "--to", "3")


def test_configs_are_set_shown_and_unset() -> None:
    topic("create", "orders")
    dry = topic("config", "orders", "--set", "max.message.bytes=2000", "--dry-run")
    assert "2000" in dry.out
    assert as_json("topic", "describe", "orders")["configs"] == {}
    topic("config", "orders", "--set", "max.message.bytes=2000")
    shown = as_json("topic", "config", "orders")
    assert {"config": "max.message.bytes", "value": "2000", "source": "topic"} in shown
    topic("config", "orders", "--unset", "max.message.bytes")
    assert as_json("topic", "describe", "orders")["configs"] == {}
    assert len(as_json("topic", "config", "orders", "--all")) > 25
    assert "INVALID_CONFIG" in failure(1, "topic", "config", "orders", "--set", "max.message.bytes=many")
    assert "did you mean max.message.bytes?" in failure(1, "topic", "config", "orders", "--unset", "max.mesage.bytes")


def test_a_topic_without_a_bucket_cannot_become_tiered() -> None:
    topic("create", "orders")
    refused = topic("config", "orders", "--set", "remote.storage.enable=true", "--dry-run")
    assert refused.code == 1
    assert refused.err == (
        "redbroker: INVALID_CONFIG: The topic cannot be tiered (remote.storage.enable). There is no worker with a"
        " bucket. Set tier_url for all workers.\n"
    )


def test_offsets_and_epochs_have_no_thousands_separators(lines: Callable[[int], Result]) -> None:
    topic("create", "orders", "-p", "1")
    lines(1_234)
    [described] = as_json("topic", "describe", "orders")["partitions"]
    row = topic("describe", "orders").lines[-1].split()
    assert row[2:6] == [str(described["epoch"]), "0", "1234", "1,234"]


def test_a_log_is_trimmed_up_to_an_offset_or_completely(lines: Callable[[int], Result]) -> None:
    topic("create", "orders", "-p", "2")
    lines(10)
    assert "delete 4 records" in topic("trim", "orders", "--before", "4", "-p", "0", "--dry-run").out
    trimmed = topic("trim", "orders", "--before", "4", "-p", "0", "--yes", "--format", "json")
    assert trimmed.json == [{"partition": 0, "start": 4}]
    assert topic("trim", "orders", "--before", "@1h", "--dry-run").out == "dry run: delete 0 records of orders\n"
    for wrong in ("@2611-09-19", "@20991231", "@9999999999", "1767225600", "20991231", "20251231120000"):
        error = failure(2, "topic", "trim", "orders", "--before", wrong, "--yes")
        assert "is in the future" in error or f"use @{wrong}" in error
    assert topic("trim", "orders", "--before", "@20251231120000", "--dry-run").out.startswith("dry run: delete 0 ")
    whole = topic("trim", "orders", "--before", "end", "--yes", "--format", "json")
    assert whole.json == [{"partition": 0, "start": 10}, {"partition": 1, "start": 0}]
    assert topic("trim", "orders", "--before", "1", "-p", "7").code == 2


def test_without_a_replica_changes_succeed_with_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_TIMEOUT_MS", "1000")
    with Server() as master:
        monkeypatch.setenv("REDBROKER_STORAGE_URL", master.url)
        with started([Server("--replicaof", f"127.0.0.1 {master.port}")]):
            wait_until(lambda: "state=online" in master.info("slave0"), what="the replica follows")
            assert command("topic", "list").code == 0  # Redis stores the number of replicas
        for words, out in (
            (("topic", "create", "orders", "-p", "1"), "created orders with 1 partition\n"),
            (("topic", "add-partitions", "orders", "--to", "2"), "grew orders from 1 to 2 partitions\n"),
            (("topic", "config", "orders", "--set", "retention.ms=5"), "retention.ms"),
            (("group", "seek", "readers", "--topic", "orders", "--to", "start", "--yes"), ""),
            (("topic", "delete", "orders", "--yes"), "deleted orders\n"),
        ):
            result = command(*words)
            assert (result.code, out in result.out) == (0, True), result
            assert "warning: The change is stored, but only 0 of 1 replicas confirmed it in time." in result.err
        assert as_json("topic", "list") == []


def test_unreplicated_records_are_counted_and_never_missing_in_a_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_TIMEOUT_MS", "1000")
    monkeypatch.setenv("REDBROKER_REPLICAS", "1")
    with Server() as master:
        monkeypatch.setenv("REDBROKER_STORAGE_URL", master.url)
        replica = Server("--replicaof", f"127.0.0.1 {master.port}")
        with started([replica]):
            wait_until(lambda: b"state=online" in master.command("INFO", "replication"), what="the replica follows")
            assert command("topic", "create", "orders", "-p", "1").code == 0
        assert command("produce", "orders", "--acks", "1", "--file", __file__).code == 0  # the replica is away
        count = len(Path(__file__).read_text().splitlines())
        described = as_json("topic", "describe", "orders")["partitions"]
        assert [(each["end"], each["log_end"], each["records"]) for each in described] == [(0, count, 0)]
        assert f"{count} records from end to log end cannot be read" in command("topic", "describe", "orders").out
        assert f"delete orders with {count} records" in command("topic", "delete", "orders", "--dry-run").out
        read = command("consume", "orders")
        assert (read.out, read.err) == (
            "",
            f"{count} records after these cannot be read until the replicas have stored them.\n",
        )
        assert f"the newest {count} records of orders cannot be read" in failure(1, "topic", "copy", "orders", "new")
        monkeypatch.setenv("REDBROKER_REPLICAS", "0")  # the replica is removed
        assert f"copied {count} records" in command("topic", "copy", "orders", "new").out
        assert "log end" not in command("topic", "describe", "orders").out

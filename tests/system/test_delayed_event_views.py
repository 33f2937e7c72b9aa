"""Commands, the console and the list of problems show the events that wait for their time."""

import asyncio
import re
import shlex
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from redbroker.admin.moments import format_time
from redbroker.admin.reports import delayed_search
from redbroker.app.wiring.engine import open_engine
from redbroker.engine.log.delayed_events import DelayedEvent
from redbroker.settings.config import Settings
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.records import Record, build_batch
from tests.console.users import Person, acl, store, text_of, with_acls
from tests.support.command import as_json, command
from tests.support.servers import Server
from tests.support.teams import running_teams

PARTITIONS = 3
DUE_MS = (int(time.time()) + 30 * 86_400) * 1000
PARTITION = choose_partition(b"order-7", PARTITIONS)


@pytest.fixture(autouse=True)
def orders(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """The topic orders, in which one event waits, and the topic plain, which has never got one."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    assert command("topic", "create", "orders", "plain", "-p", str(PARTITIONS)).code == 0
    send_later(valkey, ["order-7"])


def send_later(valkey: Server, keys: Iterable[str], codec: str = "none") -> None:
    """Store events as a sender does. No process runs that would append them."""

    async def send() -> None:
        async with open_engine(Settings(storage_url=valkey.url)) as engine:
            for key in keys:
                topic = await engine.topics.find("orders")
                assert topic is not None
                record = Record(0, DUE_MS, key.encode(), b"payment overdue", [])
                event = DelayedEvent(DUE_MS, 0, build_batch([record], codec))
                partition = choose_partition(key.encode(), PARTITIONS)
                await engine.delayed_events.store(
                    topic, partition, [event], sender=time.time_ns(), number=1, acks=-1, timeout_ms=5_000
                )

    asyncio.run(send())


def move_due_time(valkey: Server, overdue_s: int) -> None:
    """Let the waiting event be due since some time, as if that time had passed."""
    key = f"rb:{{orders:{PARTITION}}}:delayed"
    [member] = valkey.command("ZRANGE", key, 0, 0)
    valkey.command("ZADD", key, (int(time.time()) - overdue_s) * 1000, member)


def count_waiting(topic: str = "orders") -> int:
    return sum(row["delayed_events"]["count"] for row in as_json("topic", "describe", topic)["partitions"])


def test_the_pages_of_the_list_have_each_event_once_and_the_earliest_first(valkey: Server) -> None:
    keys = [f"other-{number}" for number in range(9)]
    move_due_time(valkey, overdue_s=-60)
    send_later(valkey, keys, codec="gzip")  # all at the same time, in several partitions
    events = []
    options: list[str] = []
    for _ in range(2):
        page = as_json("topic", "delayed", "orders", "--limit", "5", *options)
        events += page["events"]
        options = ["--after", page["next"]]
    assert page["next"] is None
    assert events[0]["key"] == "order-7"
    assert sorted((event["key"], event["partition"], event["due_ms"]) for event in events[1:]) == [
        (key, choose_partition(key.encode(), PARTITIONS), DUE_MS) for key in keys
    ]
    lines = command("topic", "delayed", "orders", "--limit", "1").lines
    assert lines[2].split()[-3:] == ["order-7", "payment", "overdue"]
    assert len(command(*shlex.split(lines[-1])[2:]).lines) == len(lines)
    assert command("topic", "delayed", "plain").lines == ["no delayed events"]
    assert "no cursor" in command("topic", "delayed", "orders", "--after", "x").err


def test_large_events_make_a_page_shorter(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.admin.reports.delayed_events.PAGE_BYTES", 1)
    send_later(valkey, ["order-8"])
    first = as_json("topic", "delayed", "orders")
    second = as_json("topic", "delayed", "orders", "--after", first["next"])
    assert (len(first["events"]), len(second["events"]), second["next"]) == (1, 1, None)


@pytest.mark.slow
def test_a_login_lists_delayed_events_only_with_read_on_the_topic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("REDBROKER_STORAGE_URL")
    with running_teams(tmp_path) as teams:
        teams.redis.out(f"topic create orders -p {PARTITIONS}")
        send_later(teams.storage, ["order-7"])
        teams.user("admin").out("acl add bob -o describe --topic orders")
        assert "Read Topic" in teams.user("bob").error("topic delayed orders")
        assert "payment overdue" in teams.user("admin").out("topic delayed orders")


def test_a_trace_shows_a_waiting_event_with_its_due_time_and_not_as_a_job(valkey: Server) -> None:
    send_later(valkey, ["order-77"])
    result = command("trace", "order-7")
    assert result.lines[:2] == [
        f"{format_time(DUE_MS)}  orders  delayed event, due at this time in partition {PARTITION}",
        "  payment overdue",
    ]
    document = as_json("trace", "order-7")
    [record] = document["records"]
    assert (record["delayed_event"], record["job"], record["offset"]) == ({"due_ms": DUE_MS}, None, -1)
    assert document["finished"]
    assert not as_json("trace", "overdue")["records"]
    assert len(as_json("trace", "overdue", "--values")["records"]) == 2


def test_a_trace_begins_in_the_partition_of_the_key_and_says_what_it_has_left(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [f"key-{number}" for number in range(20)]
    send_later(valkey, keys)
    monkeypatch.setattr(delayed_search, "SEARCHED_RECORDS_MAX", 1)
    last_key = next(key for key in keys if choose_partition(key.encode(), PARTITIONS) == PARTITIONS - 1)
    document = as_json("trace", last_key)
    assert [record["key"] for record in document["records"]] == [last_key]
    assert not document["finished"]
    assert document["warnings"][0].startswith("Not all delayed events of orders were searched")


def test_compressed_events_of_other_keys_do_not_end_a_trace(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    send_later(valkey, [f"key-{number}" for number in range(10)], codec="gzip")
    monkeypatch.setattr(delayed_search, "FOUND_RECORDS_MAX", 2)
    document = as_json("trace", "key-3")
    assert [record["key"] for record in document["records"]] == ["key-3"]
    assert document["finished"]


def test_describe_and_memory_show_them_only_where_they_are() -> None:
    row = as_json("topic", "describe", "orders")["partitions"][PARTITION]
    assert row["delayed_events"] == {"count": 1, "overdue": 0, "next_due_ms": DUE_MS, "undecided": 0}
    assert row["records"] == 0
    assert format_time(DUE_MS) in command("topic", "describe", "orders").out
    assert count_waiting("plain") == 0
    assert "delayed" not in command("topic", "describe", "plain").out.lower()
    kinds = {part["kind"] for part in as_json("memory")["parts"] if part["name"] == "orders"}
    assert kinds - {"records"} == {"delayed_events"}


def test_each_change_says_what_becomes_of_them() -> None:
    has_one = "warning: orders has 1 delayed event. Delayed events"
    assert f"{has_one} stay, and still arrive" in command("topic", "trim", "orders", "--before", "end", "--yes").err
    growth = ("topic", "add-partitions", "orders", "--to", "4")
    refusal = command(*growth)
    assert refusal.code and "`redbroker topic add-partitions orders --to 4 --force`" in refusal.err
    assert f"{has_one} stay in their partition" in command(*growth, "--force").err
    assert f"{has_one} are not copied" in command("topic", "copy", "orders", "copy").err
    assert as_json("topic", "copy", "orders", "second", "--dry-run")["delayed_events_not_copied"] == 1
    assert f"{has_one} are deleted" in command("topic", "delete", "orders", "--dry-run").err
    assert (count_waiting(), count_waiting("copy")) == (1, 0)
    assert "warning" not in command("topic", "delete", "plain", "--yes").err


def test_only_an_event_that_is_long_overdue_is_a_problem(valkey: Server) -> None:
    assert as_json("services")["problems"] == []
    move_due_time(valkey, overdue_s=5)
    assert as_json("services")["problems"] == []
    move_due_time(valkey, overdue_s=90)
    [problem] = as_json("services")["problems"]
    assert problem["id"] == "stalled:orders:delayed_events"
    assert problem["sentence"] == "Topic orders has 1 overdue event"
    assert "overdue" in command(*problem["fix"].split()[1:]).out.lower()


@pytest.mark.slow
def test_the_console_shows_them_to_those_who_may_see_them(valkey: Server) -> None:
    with with_acls(valkey) as site:
        store(site, acls=acl("ann", "describe", topic="orders"))
        root = Person(site, "root")
        ann = Person(site, "ann")
        page = text_of(ann.get("/topics/orders/partitions"))
        assert re.search(r"delayed events 1 next due in (29|30) d", page)
        assert "delayed events next due" in page
        assert "delayed" not in text_of(root.get("/topics/plain/partitions"))
        assert re.search(r"orders delayed event due in (29|30) d", text_of(root.get("/trace?value=order-7")))
        assert "payment overdue" not in ann.get("/trace?value=order-7").text
        assert "delayed events orders" in text_of(root.get("/memory"))
        assert text_of(root.get("/topics/orders/change")).count("orders has 1 delayed event.") == 1
        refusal = text_of(root.post("/topics/orders/partitions", count="9"))
        assert "orders has 1 delayed event. Keys would move" in refusal
        assert "redbroker topic add-partitions orders --to 9 --force" in refusal


@pytest.mark.slow
def test_a_login_finds_them_only_in_topics_that_it_may_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("REDBROKER_STORAGE_URL")
    with running_teams(tmp_path) as teams:
        teams.redis.out(f"topic create orders -p {PARTITIONS}")
        send_later(teams.storage, ["order-7"])
        alice = teams.user("alice")
        assert not alice.json("trace order-7")["records"]
        teams.user("admin").out("acl add alice -o describe --topic orders")
        assert not alice.json("trace order-7")["records"]
        assert (
            teams.user("admin").json("trace order-7")["records"] == teams.redis.json("trace order-7")["records"] != []
        )
        assert "orders has 1 delayed event" in teams.user("admin")("topic delete orders --dry-run").err

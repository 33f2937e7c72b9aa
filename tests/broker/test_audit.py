"""The audit log names who did what, stays small, and never loses a change."""

import asyncio
import uuid
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

import orjson
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import (
    alter_client_quotas,
    delete_groups,
    delete_records,
    incremental_alter_configs,
    metadata,
    offset_delete,
)
from redbroker.broker.audit import CLIENT_LINES_MAX, LINES_MAX, Audit, Event
from redbroker.broker.session import Session
from redbroker.engine.audit.stored_audit import Part
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import MetaKeys, SecurityKeys
from redbroker.engine.metadata import security
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.metrics import Text
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.quotas import PRODUCER_BYTES, QuotaEntity, pack_quotas
from redbroker.settings.config import Settings
from tests.support.failures import paused
from tests.support.kafka_port import serving
from tests.support.waiting import until
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


ALICE = Session("10.0.0.7", "User:alice", "external")


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> Any:
    """A function that returns the lines since its last call."""

    def read() -> list[dict[str, Any]]:
        found = [orjson.loads(record.getMessage()) for record in caplog.records if record.name == "redbroker.audit"]
        caplog.clear()
        return found

    return read


async def test_a_line_has_the_client_and_the_details(lines: Any) -> None:
    Audit().record(
        Event.DENIED, ALICE, api="Produce", operation="Write", resource="Topic:a\nb", rule="no ACL allows it"
    )
    [line] = lines()
    assert line.pop("timestamp").endswith("Z")
    assert line == {
        "logger": "redbroker.audit",
        "event": "denied",
        "principal": "User:alice",
        "host": "10.0.0.7",
        "listener": "external",
        "api": "Produce",
        "operation": "Write",
        "resource": "Topic:a\nb",
        "rule": "no ACL allows it",
        "count": 1,
    }


async def test_equal_events_are_counted_and_changes_are_not(lines: Any) -> None:
    audit = Audit()
    for _ in range(5):
        audit.record(Event.DENIED, ALICE, api="Fetch")
        audit.record(Event.CHANGED, ALICE, change="add ACL")
    assert [(line["event"], line["count"]) for line in lines()] == [("denied", 1)] + [("changed", 1)] * 5
    audit.flush()
    assert [(line["event"], line["count"]) for line in lines()] == [("denied", 4)]
    audit.flush()
    assert not lines()
    text = Text()
    audit.write_metrics(text)
    assert b'redbroker_audit_events_total{event="denied"} 5' in text.encode()


async def test_many_changes_are_counted_and_hide_no_other_event(lines: Any) -> None:
    """A client can move the offsets of a group all the time."""
    audit = Audit()
    for number in range(2 * LINES_MAX):
        audit.record(Event.CHANGED, ALICE, change="move offsets", group=f"{number % 2}", offsets=f"orders:0={number}")
    audit.record(Event.CHANGED, ALICE, change="delete group", group="2")
    audit.record(Event.DENIED, Session("10.0.0.8", "User:bob"))
    written = lines()
    assert len(written) == CLIENT_LINES_MAX + 2 + 2
    assert [line["event"] for line in written[-2:]] == ["changed", "denied"]
    audit.flush()
    last = [(line["group"], line["offsets"], line["count"]) for line in lines()]
    assert last == [("0", "orders:0=1998", 949), ("1", "orders:0=1999", 949)]
    audit.record(Event.CHANGED, ALICE, change="move offsets", group="0", offsets="orders:0=7")
    assert [line["offsets"] for line in lines()] == ["orders:0=7"]


async def test_one_client_cannot_fill_the_log(lines: Any) -> None:
    audit = Audit()
    for number in range(2 * LINES_MAX):
        session = Session(f"10.0.1.{number % 100}", "User:alice")
        audit.record(Event.DENIED, session, user=f"{number} {'x' * 1_000}")
    audit.record(Event.LOGIN_FAILED, Session("10.0.0.8"), user="bob")
    written = lines()
    assert len(written) == CLIENT_LINES_MAX + 1
    assert max(len(line["user"]) for line in written) <= 500
    assert written[-1]["user"] == "bob"
    audit.flush()
    assert [(line["event"], line["count"]) for line in lines()] == [("omitted", 2 * LINES_MAX - CLIENT_LINES_MAX)]


ACL = AclBinding(
    ResourceType.TOPIC, PatternType.LITERAL, "orders", "User:alice", "*", Operation.READ, PermissionType.ALLOW
).pack()


SAME = {"timestamp", "logger", "event", "author", "api"}


async def test_one_worker_logs_what_commands_have_changed(
    valkey: Any, lines: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(security, "LOGGED_MAX", 3)
    settings = Settings(storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", port=0)
    collected: list[dict[str, Any]] = []

    async def logged(count: int) -> list[tuple[str, ...]]:
        """The next changes, as soon as there are so many."""
        collected.clear()
        await until(lambda: collected.extend(lines()) or len(collected) >= count)
        assert {line["author"] for line in collected} == {"root@ops-1"}
        return sorted(tuple(str(value) for name, value in line.items() if name not in SAME) for line in collected)

    async with AsyncExitStack() as stack:
        command, *engines = [await stack.enter_async_context(open_engine(settings)) for _ in range(3)]
        command.changes.author = "root@ops-1"
        await command.security.change(users={"1:alice": "canary", "2:alice": None}, acls={ACL: ""})
        for engine in engines:
            await stack.enter_async_context(serving(engine, settings))
        assert await logged(2) == [
            ("add ACL", "ALLOW User:alice READ on TOPIC orders from *", "1"),
            ("set password", "alice", "SCRAM-SHA-256", "1"),
        ], "changes before the first worker"
        quotas = pack_quotas({(QuotaEntity(user="alice"), PRODUCER_BYTES): 1_000.0})
        await command.security.change(users={"1:alice": None}, acls={ACL: "", "newer": ""}, quotas=quotas)
        assert await logged(3) == [
            ("change acls", "newer", "1"),
            ("remove password", "alice", "SCRAM-SHA-256", "1"),
            ("set quota to 1000", PRODUCER_BYTES, "user=alice", "1"),
        ]
        await engines[0].security.change(quotas=dict.fromkeys(quotas))  # a request: its handler writes the line
        await command.security.change(users={f"1:{number}": "canary" for number in range(5_000)})
        assert len(many := await logged(4)) == 4
        assert ("other fields, which are omitted", "4997") in many
        await command.changes.record("delete topic", topic="orders", principal="User:admin", count=7)
        assert await logged(1) == [("delete topic", "orders", "1")], "only a worker names a client"


async def test_a_worker_that_cannot_store_its_lines_continues_and_stores_them_later(valkey: Any, lines: Any) -> None:
    keys = " ".join(f"~rb-security:{{meta}}:{name}" for name in SecurityKeys.__slots__ if "audit" not in name)
    rules = format_acl_rules("rb", worker=True).replace("~rb-security:*", keys)
    valkey.command("ACL", "SETUSER", "narrow", ">secret", *rules.split())
    settings = Settings(storage_url=valkey.url.replace("//", "//narrow:secret@"), port=0)
    found: list[dict[str, Any]] = []
    try:
        async with open_engine(settings) as engine, serving(engine, settings) as server:
            stored = engine.stored_audit
            engine.changes.author = "root@ops-1"
            await engine.changes.record("delete topic", topic="orders")
            await until(lambda: found.extend(lines()) or len(found) == 1)
            await engine.changes.record("delete topic", topic="returns")
            await until(lambda: found.extend(lines()) or len(found) == 2)
            await until(lambda: "may not use a key" in stored.problem)
            with paused(valkey):
                server.broker.audit.record(Event.DENIED, ALICE, api="Fetch")
                assert [line["event"] for line in lines()] == ["denied"]
            valkey.command("ACL", "SETUSER", "narrow", "~rb-security:*")
            await until(lambda: not stored.waiting_count)
            assert [line.fields["topic"] for line in (await stored.read(Part.COMMANDS))[0]] == ["orders", "returns"]
            assert len((await stored.read(Part.DENIED))[0]) == 1
    finally:
        valkey.command("ACL", "DELUSER", "narrow")


async def test_a_damaged_note_stops_no_worker(valkey: Any, lines: Any) -> None:
    settings = Settings(storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", port=0)
    nested = b'{"a": ' + b"[" * 900 + b"]" * 900 + b"}"
    notes = (b"\xff", b"1 [1]", nested, b'9999999999999999 {"change": {"a": 1}}')
    valkey.command("RPUSH", MetaKeys(settings.key_prefix).unlogged, *notes)
    found: list[dict[str, Any]] = []
    async with open_engine(settings) as engine, serving(engine, settings):
        await until(lambda: found.extend(lines()) or len(found) >= len(notes))
    assert [line["change"] for line in found] == ["unreadable", "unreadable", "unreadable", "{'a': 1}"]


async def test_a_line_has_the_time_of_the_change(valkey: Any, lines: Any) -> None:
    settings = Settings(storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", port=0)
    found: list[dict[str, Any]] = []
    async with open_engine(settings) as engine:
        engine.changes.author = "root@ops-1"
        await engine.changes.record("delete topic", topic="orders")
        await engine.security.change(acls={ACL: ""})
        await asyncio.sleep(0.3)
        began = datetime.now(UTC)
        async with serving(engine, settings):
            await until(lambda: found.extend(lines()) or len(found) >= 2)
    assert all(began - datetime.fromisoformat(line["timestamp"]) >= timedelta(seconds=0.25) for line in found)


async def test_a_change_succeeds_although_a_replica_is_missing(valkey: Any, lines: Any) -> None:
    settings = Settings(
        storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", replicas=1, storage_timeout_ms=1_000
    )
    api = alter_client_quotas.API
    entry, entity, change = (api.request.struct(f"entries{path}") for path in ("", ".entity", ".ops"))
    entries = [entry(entity=[entity("user", "alice")], ops=[change(PRODUCER_BYTES, 5.0)])]
    async with open_engine(settings) as engine:
        response = await DirectWorker(engine, settings).send(api, 1, entries=entries)
        assert only(response, "entries").error_code == ErrorCode.NONE
        assert engine.security.quotas
    [line] = lines()
    assert (line["change"], line["entity"]) == ("set quota to 5", "user=alice")
    assert "error" not in line


async def test_a_change_whose_reply_is_lost_has_a_line(
    worker: DirectWorker, lines: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = worker.engine
    topic = await worker.topic()
    for group in ("billing", "shipping"):
        await engine.offsets.commit(group, [Commit("orders", 0, 5)])

    def losing(run: Any) -> Any:
        def lost(script: Any, *words: Any, **options: Any) -> Any:
            async def reply() -> Any:
                result = await run(script, *words, **options)
                if script.name in ("create_topic", "swap_topic", "trim", "delete_offsets", "delete_group"):
                    raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "no reply")
                return result

            return asyncio.ensure_future(reply())

        return lost

    for name in ("run", "run_acked"):
        monkeypatch.setattr(engine.storage, name, losing(getattr(engine.storage, name)))
    wanted = metadata.API.request.struct("topics")(name="new")
    for _ in range(2):  # the client repeats it, and finds the topic
        await worker.send(metadata.API, 4, topics=[wanted], allow_auto_topic_creation=True)
    alter = incremental_alter_configs.API
    resource, entry = (alter.request.struct(f"resources{path}") for path in ("", ".configs"))
    for _ in range(2):  # repetitions are counted
        await worker.send(alter, 1, resources=[resource(2, "orders", [entry("retention.ms", 0, "5")])])
    for api, fields in ((delete_records.API, {}), (offset_delete.API, {"group_id": "billing"})):
        of_topic, partition = (api.request.struct(f"topics{path}") for path in ("", ".partitions"))
        await worker.send(api, 0, topics=[of_topic(topic.name, [partition(0)])], **fields)
    await worker.send(delete_groups.API, 2, groups_names=["shipping"])
    assert [(line["change"], line.get("error")) for line in lines()] == [
        ("create topic", "no reply"),
        ("change configs", "no reply"),
        ("delete messages", "no reply"),
        ("delete offsets", "no reply"),
        ("delete group", "no reply"),
    ]

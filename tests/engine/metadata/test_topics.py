"""Topics: create, change, delete and reload, with several processes."""

import asyncio
import re
import uuid
from itertools import chain
from typing import Any

import anyio
import orjson
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.audit.changes import Changes
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata import deletions
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.metadata.topics import Topics
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import script
from redbroker.settings.config import Settings
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from tests.support.background import running
from tests.support.errors import code_of, error_of, raises_code
from tests.support.waiting import until

pytestmark = pytest.mark.slow


KEYS = MetaKeys("rb")


class Opened:
    """A fake log that records which partitions were opened and dropped."""

    def __init__(self) -> None:
        self.opened: list[tuple[str, range]] = []
        self.dropped: list[Topic] = []
        self.unreachable = False

    async def open(self, topic: Topic, first: int) -> None:
        if self.unreachable:
            raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "unreachable")
        self.opened.append((topic.name, range(first, topic.partitions)))

    async def drop(self, topic: Topic) -> None:
        if self.unreachable:
            raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "unreachable")
        self.dropped.append(topic)


@pytest.fixture
def log() -> Opened:
    return Opened()


def worker(storage: RedisStorage, log: Opened, *tier_problem: Any, **options: Any) -> Topics:
    """The topics of one process."""
    settings = Settings(**options)
    durability = Durability(settings, 0)
    changes = Changes(storage, KEYS, settings)
    return Topics(storage, KEYS, settings, durability, changes, log.open, log.drop, *tier_problem)


@pytest.fixture
def topics(storage: RedisStorage, log: Opened) -> Topics:
    return worker(storage, log)


# --- create ---------------------------------------------------------------------------------------------------


async def test_other_processes_see_a_new_topic_after_a_reload(storage, topics, log):
    topic = await topics.create("orders", 3, {"retention.ms": "1000", "cleanup.policy": "compact"})
    assert (topic.name, topic.partitions, topic.configs["retention.ms"]) == ("orders", 3, "1000")
    assert topics.get("orders") is topic
    assert topics.by_id(topic.id) is topic
    assert log.opened == [("orders", range(3))]
    other = worker(storage, log)
    assert other.get("orders") is None
    await other.reload()
    assert other.get("orders") == topic
    assert other.by_id(topic.id) == topic
    assert dict(other.all()) == {"orders": topic}


async def test_min_insync_replicas_cannot_exceed_the_number_of_copies(storage, topics, log):
    two = {"min.insync.replicas": "2"}
    with raises_code(ErrorCode.INVALID_CONFIG, match=r"min\.insync\.replicas = 2 is too high: Redis has only 1 copy"):
        await topics.create("orders", configs=two)
    assert not topics.all()
    await topics.create("orders")
    assert await error_of(topics.configure("orders", two)) is ErrorCode.INVALID_CONFIG
    assert await error_of(topics.configs.change_broker(two)) is ErrorCode.INVALID_CONFIG
    before = worker(storage, log, replicas=1, min_insync_replicas=1)  # when there was a replica
    await before.create("older", configs=two)
    await topics.reload()
    changed = await topics.configure("older", {**two, "retention.ms": "5"})
    assert changed.retention_ms == 5


async def test_a_topic_has_its_configs_then_broker_configs_then_settings(storage, log):
    topics = worker(storage, log, message_bytes_max=2_000)
    plain = await topics.create("plain")
    assert (plain.partitions, plain.max_message_bytes, plain.log_append_time) == (4, 2_000, False)
    assert (plain.compacted, plain.deleting, plain.min_insync_replicas) == (False, True, None)
    await topics.configs.change_broker({"message.max.bytes": "3000", "min.insync.replicas": "1"})
    plain = topics.all()["plain"]
    assert (plain.max_message_bytes, plain.min_insync_replicas) == (3_000, 1)
    own = {"max.message.bytes": "4000", "message.timestamp.type": "LogAppendTime", "cleanup.policy": "compact"}
    created = await topics.create("own", configs=own)
    assert (created.max_message_bytes, created.log_append_time) == (4_000, True)
    assert (created.compacted, created.deleting) == (True, False)
    await topics.configs.change_broker({}, ["message.max.bytes", "min.insync.replicas"])
    plain = topics.all()["plain"]
    assert (plain.max_message_bytes, plain.min_insync_replicas) == (2_000, None)
    assert topics.configs.broker == {}


async def test_only_one_of_many_simultaneous_creations_succeeds(storage, log):
    creations = [worker(storage, log).create("orders") for _ in range(10)]
    results = await asyncio.gather(*creations, return_exceptions=True)
    assert [code_of(each) for each in results if not isinstance(each, Topic)] == [ErrorCode.TOPIC_ALREADY_EXISTS] * 9


async def test_simultaneous_calls_of_ensure_return_the_same_topic(storage, log):
    got = await asyncio.gather(*(worker(storage, log).ensure("orders") for _ in range(10)))
    assert len({topic.id for topic in got}) == 1
    assert len(log.opened) == 1


async def test_a_lost_topic_is_created_again_as_before(topics, valkey):
    first = await topics.ensure("orders", 3, {"retention.ms": 1000})
    valkey.flush()
    await topics.reload(check=True)
    assert topics.get("orders") is None
    again = await topics.ensure("orders")
    assert (again.partitions, again.configs) == (first.partitions, first.configs)
    assert again.id != first.id


async def test_a_creation_that_is_sent_twice_succeeds_once(topics, storage):
    sent = ("orders", uuid.uuid4().hex, 1, b"{}", 10)
    keys = (KEYS.topics, KEYS.versions, KEYS.changes, KEYS.journal)
    first = await storage.run(script("create_topic"), keys, sent)
    assert await storage.run(script("create_topic"), keys, sent) == first


async def test_a_change_that_is_sent_twice_writes_again_for_wait(topics, storage, valkey):
    topic = await topics.create("orders", 3)
    stored = await storage.call(KEYS.topics, "HGET", KEYS.topics, "orders")
    named = (KEYS.topics, KEYS.versions, KEYS.changes, KEYS.journal)
    for name, args in (
        ("create_topic", ("orders", topic.hex, 3, b"{}", 100)),
        ("swap_topic", ("orders", b"before", stored)),
    ):
        before = int(valkey.info("rdb_changes_since_last_save"))
        await storage.run(script(name), named, args)
        assert int(valkey.info("rdb_changes_since_last_save")) > before
    assert await storage.call(KEYS.topics, "HGET", KEYS.topics, "orders") == stored


async def test_a_deletion_that_is_sent_twice_writes_again_for_wait(topics, storage, valkey):
    topic = await topics.create("orders", 3)
    named = (KEYS.topics, KEYS.deleted, KEYS.versions, KEYS.changes, KEYS.journal, KEYS.tier, KEYS.waste)
    sent = ("orders", topic.hex)
    assert int(await storage.run(script("delete_topic"), named, sent)) > 0
    before = int(valkey.info("rdb_changes_since_last_save"))
    assert await storage.run(script("delete_topic"), named, sent) == b"0"
    assert int(valkey.info("rdb_changes_since_last_save")) > before
    assert await storage.call(KEYS.deleted, "HKEYS", KEYS.deleted) == [topic.hex]


async def test_a_topic_is_created_while_a_master_is_unreachable(topics, log, caplog):
    log.unreachable = True
    assert (await topics.create("orders")).name == "orders"
    assert "Some of its partitions will be opened later" in caplog.text


@pytest.mark.parametrize(
    ("name", "partitions", "configs", "code"),
    [
        ("a b", 1, {}, ErrorCode.INVALID_TOPIC_EXCEPTION),
        ("orders", 0, {}, ErrorCode.INVALID_PARTITIONS),
        ("orders", -2, {}, ErrorCode.INVALID_PARTITIONS),
        ("orders", 11, {}, ErrorCode.POLICY_VIOLATION),
        ("orders", 1, {"retention.ms": "soon"}, ErrorCode.INVALID_CONFIG),
        ("old.one", 1, {}, ErrorCode.TOPIC_ALREADY_EXISTS),
        ("old_one", 1, {}, ErrorCode.INVALID_TOPIC_EXCEPTION),
    ],
)
@pytest.mark.parametrize("validate_only", [False, True])
async def test_invalid_topics_are_rejected_with_kafkas_code(
    storage, log, name, partitions, configs, code, validate_only
):
    topics = worker(storage, log, partitions_max=10)
    await topics.create("old.one")
    assert await error_of(topics.create(name, partitions, configs, validate_only=validate_only)) is code
    assert list(topics.all()) == ["old.one"]


@pytest.mark.parametrize(
    ("name", "other"),
    [("a.b_c", "a_b.c"), ("._", "_."), ("..a", "__a"), ("a_", "a."), ("a.b.c.d.e.f.g.h", "a_b.c.d_e.f.g.h")],
)
@pytest.mark.parametrize("others", [1, 600], ids=["all are compared", "spellings are looked up"])
async def test_names_that_differ_only_in_dots_and_underscores_collide(storage, topics, name, other, others):
    await storage.call(KEYS.topics, "HSET", KEYS.topics, *chain.from_iterable((n, "{}") for n in range(others)))
    await topics.create(name)
    with raises_code(ErrorCode.INVALID_TOPIC_EXCEPTION, match=re.escape(f"collides with existing topic {name}")):
        await topics.create(other)
    assert await error_of(topics.create(name)) is ErrorCode.TOPIC_ALREADY_EXISTS
    await topics.create(other.replace("a", "x") + "1")


async def test_topics_that_exceed_topics_max_are_rejected(storage, log):
    topics = worker(storage, log, topics_max=2)
    await topics.create("a")
    await topics.create("b")
    assert await error_of(topics.create("c", validate_only=True)) is ErrorCode.POLICY_VIOLATION
    assert await error_of(topics.ensure("c")) is ErrorCode.POLICY_VIOLATION
    assert (await topics.ensure("b")).name == "b"


async def test_a_validated_creation_changes_nothing(topics, storage, log):
    assert (await topics.create("orders", 2, validate_only=True)).partitions == 2
    assert topics.get("orders") is None
    assert log.opened == []
    assert await storage.call(KEYS.topics, "EXISTS", KEYS.topics) == 0


# --- delete ---------------------------------------------------------------------------------------------------


async def test_a_topic_that_is_created_again_has_a_new_id_and_time(topics, storage, log):
    first = await topics.create("orders")
    await topics.delete("orders")
    assert topics.get("orders") is None
    assert topics.by_id(first.id) is None
    assert log.dropped == [first]
    assert await storage.call(KEYS.deleted, "HLEN", KEYS.deleted) == 0
    second = await topics.create("orders")
    assert second.id != first.id
    assert second.created_ms > first.created_ms + 1  # the log's marker of the deletion is the old time plus one
    assert await topics.exists(second)
    assert not await topics.exists(first)


async def test_simultaneous_deletions_raise_only_unknown_topic(storage, topics, log):
    created = await topics.create("orders")
    results = await asyncio.gather(*(worker(storage, log).delete("orders") for _ in range(5)), return_exceptions=True)
    assert {code_of(each) for each in results if isinstance(each, BaseException)} <= {
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    }
    await topics.reload()
    assert topics.get("orders") is None
    assert set(log.dropped) == {created}


async def test_a_lost_list_of_topics_is_logged_once_by_running_workers(storage, topics, caplog, monkeypatch):
    monkeypatch.setattr(topics, "gap_s", 0.001)
    await topics.create("orders")
    await storage.call(KEYS.topics, "DEL", KEYS.topics)
    async with running(topics.run):
        with anyio.fail_after(10):
            while "lost the list of topics" not in caplog.text:
                topics.changed()
                await anyio.sleep(0.01)
        for _ in range(5):
            topics.changed()
            await anyio.sleep(0.01)
    errors = [record for record in caplog.records if record.levelname == "ERROR"]
    assert [record.getMessage().partition(" (evicted")[0] for record in errors] == [
        "The topics could not be reloaded: Redis has lost the list of topics"
    ]


async def test_another_worker_finishes_an_abandoned_deletion(storage, topics, log, monkeypatch, caplog):
    created = await topics.create("orders", 3)
    log.unreachable = True
    await topics.delete("orders")
    assert "Some of its records will be deleted later" in caplog.text
    log.unreachable = False
    other = worker(storage, log, metadata_refresh_ms=100)
    monkeypatch.setattr(deletions, "ABANDONED_S", 0.0)
    async with running(other.run):
        await until(lambda: log.dropped, 5)
    assert [(topic.id, topic.partitions, topic.created_ms) for topic in log.dropped] == [
        (created.id, 3, created.created_ms)
    ]
    assert await storage.call(KEYS.deleted, "HLEN", KEYS.deleted) == 0


async def test_two_workers_can_finish_the_same_deletion(storage, topics, log, monkeypatch):
    await topics.create("orders")
    log.unreachable = True
    await topics.delete("orders")
    monkeypatch.setattr(deletions, "ABANDONED_S", 0.0)
    await topics.reload()

    async def drop(topic: Topic) -> None:
        monkeypatch.undo()
        await storage.call(KEYS.deleted, "HDEL", KEYS.deleted, topic.hex)  # another worker was faster
        await worker(storage, log).create("payments")
        await topics.reload()

    log.unreachable = False
    monkeypatch.setattr(topics._deletions, "_drop_partitions", drop)
    await topics._deletions.finish_abandoned()
    assert topics._deletions._unfinished == {}


# --- change ---------------------------------------------------------------------------------------------------


async def test_partitions_can_be_added_but_not_removed(topics, log):
    before = await topics.create("orders", 2)
    assert (await topics.grow("orders", 5, validate_only=True)).partitions == 5
    assert topics.get("orders") is before
    after = await topics.grow("orders", 5)
    assert (after.id, after.partitions) == (before.id, 5)
    assert log.opened[-1] == ("orders", range(2, 5))
    for count in (5, 4, 0):
        assert await error_of(topics.grow("orders", count)) is ErrorCode.INVALID_PARTITIONS
    assert await error_of(topics.grow("orders", 10_001)) is ErrorCode.POLICY_VIOLATION
    assert await error_of(topics.grow("unknown", 2)) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_configs_are_set_unset_and_replaced(topics):
    await topics.create("orders", configs={"retention.ms": "1", "segment.ms": "2"})
    changed = await topics.configure("orders", {"retention.bytes": "3"}, ["segment.ms", "not.a.config"])
    assert changed.configs == {"retention.ms": "1", "retention.bytes": "3"}
    assert (changed.retention_ms, changed.retention_bytes) == (1, 3)
    replaced = await topics.configure("orders", {"retention.ms": "9"}, TOPIC_CONFIGS)
    assert replaced.configs == {"retention.ms": "9"}
    assert await error_of(topics.configure("orders", {"retention.ms": "x"})) is ErrorCode.INVALID_CONFIG
    await topics.configure("orders", {"retention.ms": "7"}, validate_only=True)
    assert topics.get("orders") is replaced


async def test_changes_keep_what_a_later_version_has_stored(storage, topics):
    """Its fields, its configs, and its values of known configs."""
    await topics.create("orders", 2, {"retention.ms": "5"})
    added = {"compression.type": "brotli", "later.config": "x"}
    stored = orjson.loads(await storage.call(KEYS.topics, "HGET", KEYS.topics, "orders"))
    later = {"added": [1, {"a": 2}], **stored, "configs": stored["configs"] | added, "also": None}
    await storage.call(KEYS.topics, "HSET", KEYS.topics, "orders", orjson.dumps(later))
    await topics.configure("orders", {"retention.ms": "7", "cleanup.policy": "compact"})
    await topics.grow("orders", 3)
    await topics.configure("orders", {}, ["cleanup.policy"])
    after = orjson.loads(await storage.call(KEYS.topics, "HGET", KEYS.topics, "orders"))
    assert after == later | {"partitions": 3, "configs": {"retention.ms": "7", **added}}
    await topics.configure("orders", {}, ["later.config"])
    after = orjson.loads(await storage.call(KEYS.topics, "HGET", KEYS.topics, "orders"))
    assert after["configs"] == {"retention.ms": "7", "compression.type": "brotli"}


async def test_values_that_only_a_later_version_knows_delete_nothing(storage, topics, log):
    await topics.create("own", 1)
    await topics.create("default", 1)
    await topics.create("policy", 1)
    for name, configs in (("own", {"retention.ms": "until-read"}), ("policy", {"cleanup.policy": "archive"})):
        await store(storage, name, configs=configs)
    later = {"log.retention.ms": "until-read", "min.insync.replicas": "most"}
    later |= dict.fromkeys(("log.cleaner.min.compaction.lag.ms", "log.cleaner.delete.retention.ms"), "until-read")
    await storage.call(KEYS.configs, "HSET", KEYS.configs, *chain.from_iterable(later.items()))
    await publish(storage)
    await topics.reload()
    own, default, policy = (topics.get(name) for name in ("own", "default", "policy"))
    assert own.retention_ms < 0
    assert default.retention_ms < 0
    assert default.min_compaction_lag_ms == default.delete_retention_ms == 2**63 - 1
    assert not (policy.deleting or policy.compacted)


@pytest.mark.parametrize("change", [{"partitions": None}, {"configs": None}, {"id": 5}, {"created_ms": "soon"}])
async def test_a_topic_with_an_unknown_form_stops_no_other(storage, topics, log, change):
    """It must not seem to be deleted: its committed offsets would be deleted, too."""
    await topics.create("orders", 2)
    await topics.create("payments", 1)
    await store(storage, "orders", **change)
    await store(storage, "payments", partitions=3)
    for _ in range(2):
        with raises_code(ErrorCode.UNSUPPORTED_VERSION, match="Topic orders has a form that only a later version"):
            await topics.reload()
        assert topics.get("payments").partitions == 3
        assert topics.get("orders").partitions == 2


async def store(storage, name, **changes):
    """Change the stored form of a topic, as another process does."""
    value = orjson.loads(await storage.call(KEYS.topics, "HGET", KEYS.topics, name)) | changes
    await storage.call(KEYS.topics, "HSET", KEYS.topics, name, orjson.dumps(value))
    await publish(storage)


async def publish(storage):
    """Let processes read all topics again."""
    version = int(await storage.call(KEYS.versions, "HGET", KEYS.versions, "topics")) + 1
    await storage.call(KEYS.versions, "HSET", KEYS.versions, "topics", version, "listed", version)


async def test_simultaneous_changes_are_all_stored(storage, topics, log):
    await topics.create("orders", 1)
    names = ["retention.ms", "retention.bytes", "segment.ms", "flush.ms", "max.message.bytes", "delete.retention.ms"]
    async with anyio.create_task_group() as group:
        for name in names:
            group.start_soon(worker(storage, log).configure, "orders", {name: "77"})
        group.start_soon(worker(storage, log).grow, "orders", 8)
    await topics.reload()
    topic = topics.all()["orders"]
    assert (dict(topic.configs), topic.partitions) == (dict.fromkeys(names, "77"), 8)


@pytest.mark.parametrize("change", ["create", "grow"])
async def test_a_change_that_waits_for_replicas_does_not_hide_a_later_one(storage, topics, log, monkeypatch, change):
    other = worker(storage, log)
    run_acked = storage.run_acked
    if change == "grow":
        await topics.create("orders", 1)

    async def late(*words: Any, **options: Any) -> Any:
        reply = await run_acked(*words, **options)
        monkeypatch.undo()
        await other.grow("orders", 5)
        await topics.reload()
        return reply

    monkeypatch.setattr(storage, "run_acked", late)
    await (topics.create("orders", 1) if change == "create" else topics.grow("orders", 3))
    await topics.reload()
    assert topics.get("orders").partitions == 5


async def test_broker_configs_are_checked_and_apply_to_other_workers(storage, topics, log):
    await topics.configs.change_broker({"log.retention.ms": "5"})
    assert await error_of(topics.configs.change_broker({"node.id": "5"})) is ErrorCode.INVALID_REQUEST
    many = {f"plugin.{number}": "" for number in range(1_000)}
    assert await error_of(topics.configs.change_broker(many)) is ErrorCode.POLICY_VIOLATION
    await topics.configs.change_broker({"log.retention.ms": "6"}, validate_only=True)
    other = worker(storage, log)
    await other.reload()
    assert dict(other.configs.broker) == {"log.retention.ms": "5"}


async def test_topics_can_be_changed_while_a_replica_is_missing(storage, log, caplog):
    topics = worker(storage, log, replicas=1, storage_timeout_ms=100)
    await topics.create("orders", 1)
    assert (await topics.grow("orders", 2)).partitions == 2
    await topics.delete("orders")
    assert await topics.find("orders") is None
    assert caplog.text.count("only 0 of 1 replicas confirmed it in time. A failover may lose it.") == 3


TIERED = {"remote.storage.enable": "true"}


async def test_without_a_bucket_topics_cannot_become_tiered(storage, topics, log):
    reason = r"The topic cannot be tiered \(remote\.storage\.enable\)\. The cluster has no bucket\. Set tier_url"
    for validate_only in (True, False):
        with raises_code(ErrorCode.INVALID_CONFIG, match=reason):
            await topics.create("orders", configs=TIERED, validate_only=validate_only)
    await topics.create("orders")
    assert await error_of(topics.configure("orders", TIERED)) is ErrorCode.INVALID_CONFIG
    assert not topics.get("orders").tiered


async def test_a_tiered_topic_can_be_changed_while_no_other_one_can_become_tiered(storage, log):
    problem = None
    topics = worker(storage, log, lambda: problem)
    assert (await topics.create("orders", configs=TIERED)).tiered
    problem = "A worker is too old."
    assert (await topics.configure("orders", {"local.retention.ms": "5"})).local_retention_ms == 5
    with pytest.raises(KafkaError, match="A worker is too old"):
        await topics.create("more", configs=TIERED)


async def test_broker_configs_cannot_compact_a_tiered_topic(storage, log):
    topics = worker(storage, log, lambda: None)
    compact = {"log.cleanup.policy": "compact"}
    await topics.create("orders", configs=TIERED)
    with raises_code(ErrorCode.INVALID_REQUEST, match="applies to the tiered topic orders"):
        await topics.configs.change_broker(compact, validate_only=True)
    await topics.configure("orders", {"cleanup.policy": "delete"})
    await topics.configs.change_broker(compact)
    assert await error_of(topics.configure("orders", {}, ["cleanup.policy"])) is ErrorCode.INVALID_CONFIG
    assert await error_of(topics.create("more", configs=TIERED)) is ErrorCode.INVALID_CONFIG
    await topics.configs.change_broker({}, ["log.cleanup.policy"])
    assert (await topics.create("more", configs=TIERED)).tiered


# --- the cache ------------------------------------------------------------------------------------------------


async def test_the_object_of_an_unchanged_topic_stays_the_same(topics):
    orders = await topics.create("orders")
    await topics.create("others")
    await topics.reload()
    assert topics.get("orders") is orders


async def test_an_unchanged_version_is_not_read_again(topics, storage):
    await topics.create("orders")
    await topics.reload()
    await storage.call(KEYS.topics, "DEL", KEYS.topics)  # not through a script: the version stays
    await topics.reload()
    assert topics.get("orders") is not None


async def test_simultaneous_reloads_share_a_call_and_its_error(topics, storage, monkeypatch):
    calls = 0

    async def timing_out(*args, **options):
        nonlocal calls
        calls += 1
        await anyio.sleep(0.01)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT)

    with monkeypatch.context() as patch:
        patch.setattr(storage, "run", timing_out)
        codes = await asyncio.gather(*(error_of(topics.reload()) for _ in range(20)))
    assert codes == [ErrorCode.REQUEST_TIMED_OUT] * 20
    assert calls <= 2
    await topics.reload()


async def test_topics_that_redis_has_lost_are_removed_and_reported_once(topics, storage, caplog):
    for name in ("orders", "payments"):
        await topics.create(name)
    await topics.reload()
    await topics.delete("payments")
    await topics.reload()
    assert not caplog.records
    await storage.call(KEYS.topics, "FLUSHALL")
    for _ in range(2):
        await topics.reload()
    assert dict(topics.all()) == {}
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    assert "All topics (1) and groups are lost" in caplog.text
    assert topics.losses == 1


async def test_groups_continue_when_an_emptied_redis_has_its_data_again(storage, log, valkey):
    topics = worker(storage, log, lambda: None)
    await topics.create("orders", 1, {"remote.storage.enable": "true"})
    await topics.reload()
    topics.check_lost()
    valkey.command("SWAPDB", 0, 1)  # as if a restarted server had another folder
    assert await error_of(topics.reload()) is ErrorCode.KAFKA_STORAGE_ERROR
    assert await error_of(topics.confirm()) is ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert topics.losses == 1
    valkey.command("SWAPDB", 0, 1)
    await topics.reload()
    topics.check_lost()
    assert list(topics.all()) == ["orders"]


async def test_a_new_topic_that_a_failover_lost_is_removed(topics, storage):
    await topics.reload()
    await topics.create("orders")
    await storage.call(KEYS.topics, "FLUSHALL")
    await topics.reload()
    assert dict(topics.all()) == {}
    await storage.call(KEYS.topics, "HSET", KEYS.topics, "unread", "{}")  # not through a script: the version stays
    await topics.reload()
    assert dict(topics.all()) == {}


async def test_find_reads_topics_that_are_not_cached(storage, topics, log):
    created = await worker(storage, log).create("orders")
    assert topics.get("orders") is None
    assert await topics.find("orders") == created
    assert topics.get("orders") == created
    assert await topics.find("unknown") is None


async def test_a_notification_causes_a_reload(storage, log):
    topics = worker(storage, log, metadata_refresh_ms=60_000)
    async with running(topics.run):
        await worker(storage, log).create("orders")
        topics.changed()
        await until(lambda: topics.get("orders"), 5)


async def test_topics_are_stored_as_json(topics, storage):
    topic = await topics.create("orders", 2, {"retention.ms": "5"})
    stored = orjson.loads(await storage.call(KEYS.topics, "HGET", KEYS.topics, "orders"))
    assert stored == {
        "id": topic.id.hex,
        "partitions": 2,
        "configs": {"retention.ms": "5"},
        "created_ms": topic.created_ms,
    }

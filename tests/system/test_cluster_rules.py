"""Workers and apps follow the rules of the cluster while they run, whatever their own settings are."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator

import pytest

from redbroker import Connection, Consumer, KafkaError, Producer
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.broker.api import consumer_group_heartbeat, metadata
from redbroker.engine import Engine
from redbroker.engine.metadata import own_rules
from redbroker.settings.config import Settings
from tests.support.command import Result, command
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker import DirectWorker, only
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@pytest.fixture
async def engine(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    """The engine of a worker that has two rules as its own settings. Commands and clients use its storage."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    monkeypatch.setattr("signal.signal", lambda *_: None)  # commands run in a thread
    own_rules._log_once.cache_clear()
    async with open_engine(Settings(num_partitions=2, retention_check_ms="1d", metadata_refresh_ms=100)) as opened:
        await opened.workers.register("127.0.0.1", 19_092)
        yield opened


async def run(line: str) -> Result:
    return await asyncio.to_thread(command, *line.split())


async def change(words: str, *engines: Engine) -> None:
    """Change rules, and wait until these engines are notified."""
    versions = [(each, each.topics.configs.broker) for each in engines]
    assert (await run(f"cluster config {words}")).err == ""
    await until(lambda: all(each.topics.configs.broker != before for each, before in versions))


async def partitions_from_worker(engine: Engine, topic: str) -> int:
    wanted = metadata.API.request.struct("topics")(name=topic)
    worker = DirectWorker(engine, engine.topics.configs.own_settings)
    response = await worker.send(metadata.API, 9, topics=[wanted], allow_auto_topic_creation=True)
    return len(only(response, "topics").partitions)


async def test_workers_and_apps_create_topics_and_accept_records_by_the_same_rules(engine: Engine) -> None:
    async with Connection() as app, Producer(app, compression="none") as producer:

        async def partitions(topic: str) -> tuple[int, int]:
            return await partitions_from_worker(engine, topic), len(await producer.partitions_for(f"{topic}-of-app"))

        assert await partitions("first") == (2, 4)
        with pytest.raises(KafkaError, match="MESSAGE_TOO_LARGE"):
            await producer.send("first", bytes(2_000_000))

        await change("--set num.partitions=12 --set message.max.bytes=10MB", engine, app.engine)
        assert await partitions("second") == (12, 12)
        await producer.send("first", bytes(2_000_000))

        await change("--set auto.create.topics.enable=false", engine, app.engine)
        assert await partitions_from_worker(engine, "third") == 0
        with pytest.raises(KafkaError, match="does not exist"):
            await producer.partitions_for("third")

        await change("--unset auto.create.topics.enable --unset num.partitions", engine, app.engine)
        assert await partitions("fourth") == (2, 4)


async def test_a_client_can_forbid_for_itself_what_the_cluster_allows(engine: Engine) -> None:
    await change("--set auto.create.topics.enable=true")
    async with Producer(allow_auto_create_topics=False) as producer:
        with pytest.raises(KafkaError, match="does not exist"):
            await producer.partitions_for("orders")
        assert await engine.own_rules.read() == {}


async def test_the_default_timeout_of_transactions_fits_the_rule(engine: Engine) -> None:
    await change("--set transaction.max.timeout.ms=30s")
    async with Producer() as producer, producer.transaction() as transaction:
        await transaction.send("orders", b"first")


async def test_a_shorter_interval_of_retention_does_not_wait_for_the_longer_one(engine: Engine) -> None:
    await engine.topics.create("orders", 1, {"retention.ms": 1})
    async with Producer() as producer:
        await producer.send("orders", b"old")
    await change("--set log.retention.check.interval.ms=20")
    await until(lambda: engine.janitor.stats.trimmed_entries)


async def test_a_partition_forgets_producers_by_the_present_rule(engine: Engine, valkey: Server) -> None:
    await engine.topics.create("orders", 1)
    valkey.command("HSET", "rb:{orders:0}:producers", "silent", f"0 {int(time.time()) - 3_600} 0:0:0")
    async with Connection() as app, Producer(app) as producer:
        await change("--set producer.id.expiration.ms=1m", app.engine)
        await producer.send("orders", b"new")
    assert not valkey.command("HEXISTS", "rb:{orders:0}:producers", "silent")


async def test_members_keep_their_partitions_when_the_session_changes(engine: Engine) -> None:
    """A member of Kafka's protocol learns a shorter interval only at its next heartbeat, after the new timeout."""
    await engine.topics.create("orders", 2)
    worker = DirectWorker(engine, engine.settings)

    async def heartbeat(epoch: int, **fields: object):
        return await worker.send(
            consumer_group_heartbeat.API, 1, group_id="billing", member_id="kafka", member_epoch=epoch, **fields
        )

    joined = await heartbeat(0, rebalance_timeout_ms=30_000, subscribed_topic_names=["orders"], topic_partitions=[])
    await engine.topics.create("others", 1)
    async with Connection() as app, Consumer("others", storage=app, group_id="billing") as consumer:
        await until(consumer.assignment)
        member = consumer.membership
        before = member.member_id, member.epoch
        rules = "--set group.consumer.session.timeout.ms=3s --set group.consumer.heartbeat.interval.ms=100"
        await change(rules, engine, app.engine)
        changed_s = asyncio.get_running_loop().time()
        await until(lambda: member._confirmed_s > changed_s + 3.2)
        assert (member.member_id, member.epoch) == before
        late = await heartbeat(joined.member_epoch)
        assert (late.error_code, late.heartbeat_interval_ms) == (ErrorCode.NONE, 100)

        async def is_alone() -> bool:
            return len((await run("group describe billing --format json")).json["members"]) == 1

        await until(is_alone)  # the silent one has the new timeout


async def test_own_settings_are_logged_listed_and_compared(engine: Engine, caplog: pytest.LogCaptureFixture) -> None:
    async def notes() -> list[tuple[str, str]]:
        findings = (await run("doctor --format json")).json["findings"]
        return [(each["sentence"], each["fix"]) for each in findings if "num_partitions" in each["sentence"]]

    caplog.set_level(logging.INFO)
    engine.own_rules.publish("worker 127.0.0.1:19092")
    await until(engine.own_rules.read)
    move = "redbroker cluster config --set num.partitions="
    assert f"num_partitions=2 applies only to this process. For all: {move}2" in caplog.messages
    assert "2 in worker 127.0.0.1:19092" in (await run("cluster config")).out
    assert "advice  worker 127.0.0.1:19092: num_partitions is 2 here" in (await run("doctor")).out
    assert await notes() == []  # `doctor --strict` accepts what it has accepted before

    async with Connection(num_partitions=6):
        await until(notes)
        sentences = [f"num_partitions is {n} here, and the cluster has no value" for n in (2, 6)]
        assert await notes() == [(each, f"{move}VALUE") for each in sentences]
        await change("--set num_partitions=2")
        assert await notes() == [
            ("num_partitions is 6 here, but the cluster has num.partitions=2", "remove the setting")
        ]
    assert await notes() == []
    async with Connection(num_partitions=6):
        await until(lambda: "num_partitions=6 has no effect, because the cluster has num.partitions=2" in caplog.text)


async def test_a_worker_announces_its_own_settings_until_it_stops(engine: Engine, valkey: Server) -> None:
    worker = WorkerProcess(valkey.url, offsets_retention_minutes="30d")
    try:
        port = await asyncio.to_thread(worker.wait_ready)
        await until(engine.own_rules.read)
        assert await engine.own_rules.read() == {"offsets.retention.minutes": {"43200": [f"worker 127.0.0.1:{port}"]}}
        assert "redbroker cluster config --set offsets.retention.minutes=43200" in worker.log()
    finally:
        await asyncio.to_thread(worker.stop)
    assert await engine.own_rules.read() == {}


async def test_entries_of_killed_processes_expire_and_unknown_ones_are_skipped(engine: Engine, valkey: Server) -> None:
    killed = '1 {"process": "app", "rules": {"num.partitions": "3"}}'
    valkey.command("HSET", "rb:{meta}:own_rules", "killed", killed, "later", "99999999999999 []")
    assert await engine.own_rules.read() == {}
    engine.own_rules.publish("worker")
    await until(lambda: sorted(valkey.command("HKEYS", "rb:{meta}:own_rules")) == [b"later", b"worker"])

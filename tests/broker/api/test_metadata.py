"""Metadata: workers, topics and leaders, the creation of topics, and differences between versions."""

import asyncio
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import create_topics
from redbroker.broker.api.metadata import API
from redbroker.broker.dispatch import read_request, respond
from redbroker.settings.config import Settings
from redbroker.wire.schema import NULL_UUID
from tests.broker.api.calls import quick_at_both_ends
from tests.support.servers import Server
from tests.support.worker import DirectWorker, only, request_frame, response_of

pytestmark = pytest.mark.slow


Asked = API.request.struct("topics")
VERSIONS = range(API.low, API.high + 1)


async def ask(worker: DirectWorker, *names: str, version: int = 12, create: bool = True) -> Any:
    topics = [Asked(name=name) for name in names]
    return await worker.send(API, version, topics=topics, allow_auto_topic_creation=create)


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_topic_is_described_in_every_version(workers: list[DirectWorker], version: int) -> None:
    worker = workers[0]
    topic = await worker.topic(partitions=3)
    response = await ask(worker, "orders", version=version)
    assert [each.port for each in response.brokers] == [19_092, 19_093]
    assert [each.rack for each in response.brokers] == (["rack0", "rack1"] if version >= 1 else [None, None])
    assert response.controller_id == (response.brokers[0].node_id if version >= 1 else -1)
    assert response.cluster_id == (worker.engine.cluster_id if version >= 2 else None)
    assert response.cluster_authorized_operations == -2147483648
    result = only(response, "topics")
    assert (result.error_code, result.name, result.is_internal) == (ErrorCode.NONE, "orders", False)
    assert result.topic_id == (topic.id if version >= 10 else NULL_UUID)
    assert result.topic_authorized_operations == -2147483648
    assert [part.partition_index for part in result.partitions] == [0, 1, 2]
    for part in result.partitions:
        assert part.error_code == ErrorCode.NONE
        assert part.replica_nodes == part.isr_nodes == [part.leader_id]
        assert not part.offline_replicas
        assert part.leader_epoch > 0 if version >= 7 else part.leader_epoch == -1


@pytest.mark.parametrize("version", range(8, API.high + 1))
async def test_authorized_operations_are_returned_on_request(worker: DirectWorker, version: int) -> None:
    await worker.topic("orders")
    names = [Asked(name="orders"), Asked(name="unknown")]
    cluster = {"include_cluster_authorized_operations": True} if version <= 10 else {}
    response = await worker.send(
        API, version, topics=names, include_topic_authorized_operations=True, allow_auto_topic_creation=False, **cluster
    )
    assert [each.topic_authorized_operations for each in response.topics] == [3576, 3576]  # as Kafka without ACLs
    assert response.cluster_authorized_operations == (8096 if version <= 10 else -2147483648)


async def test_every_worker_finds_a_new_topic_and_returns_the_same_leaders(workers: list[DirectWorker]) -> None:
    await workers[0].topic(partitions=50)
    first, second = [await ask(each, "orders", create=False) for each in workers]
    assert first.topics == second.topics
    nodes = {each.node_id for each in first.brokers}
    assert len(nodes) == 2
    assert {part.leader_id for part in only(first, "topics").partitions} == nodes


async def test_all_topics_are_an_empty_list_in_v0_and_null_later(worker: DirectWorker) -> None:
    await worker.topic("a")
    await worker.topic("b")
    for version in VERSIONS:
        empty = await worker.send(API, version, topics=[])
        assert {topic.name for topic in empty.topics} == ({"a", "b"} if version == 0 else set()), version
        if version > 0:
            everything = await worker.send(API, version, topics=None)
            assert {topic.name for topic in everything.topics} == {"a", "b"}, version


@pytest.mark.parametrize("version", quick_at_both_ends(VERSIONS))
async def test_an_unknown_topic_is_created_at_once_and_has_leaders(worker: DirectWorker, version: int) -> None:
    result = only(await ask(worker, "fresh", version=version), "topics")
    assert (result.error_code, len(result.partitions)) == (ErrorCode.NONE, 2)
    assert {part.leader_id for part in result.partitions} == {worker.broker.node_id}
    assert all(part.leader_epoch != 0 for part in result.partitions)


async def test_requests_to_two_workers_at_the_same_time_create_one_topic(workers: list[DirectWorker]) -> None:
    responses = await asyncio.gather(*(ask(worker, "fresh") for worker in workers * 5))
    topics = [only(each, "topics") for each in responses]
    assert {(each.error_code, each.topic_id) for each in topics} == {(ErrorCode.NONE, topics[0].topic_id)}


async def test_a_request_may_forbid_creation(worker: DirectWorker) -> None:
    result = only(await ask(worker, "fresh", create=False), "topics")
    assert (result.error_code, result.name) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "fresh")
    assert await worker.engine.topics.find("fresh") is None


@pytest.mark.parametrize("create", [True, False])
async def test_an_invalid_topic_name_is_rejected(worker: DirectWorker, create: bool) -> None:
    for name in ("", ".", "..", "a b", "a/b", "ä", "x" * 250):
        result = only(await ask(worker, name, create=create), "topics")
        assert (result.error_code, result.name) == (ErrorCode.INVALID_TOPIC_EXCEPTION, name)


async def test_from_v12_on_a_topic_is_found_by_its_id(worker: DirectWorker) -> None:
    topic = await worker.topic()
    response = await worker.send(API, 12, topics=[Asked(topic_id=topic.id, name=None)])
    result = only(response, "topics")
    assert (result.error_code, result.name, result.topic_id) == (ErrorCode.NONE, "orders", topic.id)


async def test_an_unknown_topic_id_is_never_created(worker: DirectWorker) -> None:
    topic_id = uuid.uuid4()
    response = await worker.send(API, 12, topics=[Asked(topic_id=topic_id, name=None)])
    result = only(response, "topics")
    assert (result.error_code, result.name, result.topic_id) == (ErrorCode.UNKNOWN_TOPIC_ID, None, topic_id)


async def test_a_recreated_topic_has_a_new_id(worker: DirectWorker) -> None:
    before = only(await ask(worker, "orders"), "topics")
    await worker.engine.topics.delete("orders")
    after = only(await ask(worker, "orders"), "topics")
    assert before.topic_id != after.topic_id
    assert all(part.leader_epoch > 0 for part in after.partitions)


@pytest.mark.parametrize("version", [10, 11])
async def test_versions_10_and_11_cannot_ask_by_id(worker: DirectWorker, version: int) -> None:
    topic = await worker.topic()
    response = await worker.send(API, version, topics=[Asked(topic_id=topic.id, name=None)])
    result = only(response, "topics")
    assert (result.error_code, result.name) == (ErrorCode.INVALID_REQUEST, "")


async def test_a_topic_that_occurs_twice_is_returned_once(worker: DirectWorker) -> None:
    response = await ask(worker, "fresh", "fresh")
    assert len(response.topics) == 1


async def test_a_leader_epoch_that_was_never_read_is_minus_1_and_not_0(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def leader_epochs(partitions: Any) -> list[KafkaError]:
        return [KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER)]

    await worker.topic(partitions=1)
    monkeypatch.setattr(worker.engine.log, "load_leader_epochs", leader_epochs)
    assert only(await ask(worker, "orders"), "topics", "partitions").leader_epoch == -1


@pytest.mark.parametrize("fault", ["silent", "dead"])
async def test_if_redis_is_unreachable_the_response_comes_from_the_cache(
    fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.broker.state.leader_epochs.MAX_AGE_S", 0.0)
    with Server() as storage:
        settings = Settings(storage_url=storage.url, storage_timeout_ms=4_000)
        async with open_engine(settings) as engine:
            await engine.workers.register("127.0.0.1", 19_092)
            worker = DirectWorker(engine, settings)
            await worker.topic()
            before = only(await ask(worker, "orders"), "topics")
            assert before.partitions[0].leader_epoch > 0
            storage.stop() if fault == "silent" else storage.kill()
            started_s = time.monotonic()
            during = await ask(worker, "orders", "fresh")
            assert time.monotonic() - started_s < 8, "it waits for one timeout at most"
            assert during.topics[0] == before
            assert during.topics[1].error_code == ErrorCode.LEADER_NOT_AVAILABLE
            assert len(during.brokers) == 1
            storage.cont() if fault == "silent" else storage.start()


async def test_the_epochs_of_a_topic_are_read_at_most_once_a_second(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.topic(partitions=5)
    reads = []
    real = worker.engine.log.load_leader_epochs

    async def leader_epochs(partitions: Any) -> Any:
        reads.append(len(partitions))
        return await real(partitions)

    monkeypatch.setattr(worker.engine.log, "load_leader_epochs", leader_epochs)
    await asyncio.gather(*(ask(worker, "orders") for _ in range(20)))
    await ask(worker, "orders")
    assert reads == [5]


async def test_kept_topics_are_always_those_that_would_be_encoded_now(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After each change, a worker that has encoded the topics before returns the same bytes as a new one."""
    monkeypatch.setattr("redbroker.broker.state.leader_epochs.MAX_AGE_S", 0.0)
    engine, other = (worker.engine for worker in workers)
    topics = engine.topics
    storage = engine.storage
    for name in ("a", "b", "c"):
        await topics.create(name, 3)

    async def fail_over() -> None:
        state = engine.log.partitions.get(topics.all()["a"], 1).keys.state
        await storage.call(state, "HSET", state, "rid", "another master")

    async def lose() -> None:
        keys = engine.log.partitions.get(topics.all()["b"], 0).keys
        await storage.call(keys.state, "DEL", keys.state, keys.log)

    async def recreate() -> None:
        await topics.delete("c")
        await topics.create("c", 3)

    changes: dict[str, Callable[[], Awaitable[Any]]] = {
        "nothing": topics.reload,
        "failover": fail_over,
        "lost log": lose,
        "new partitions": lambda: topics.grow("a", topics.all()["a"].partitions + 1),
        "new topic": recreate,
        "a worker leaves": other.workers.deregister,
        "a worker joins": lambda: other.workers.register("127.0.0.1", 19_094),
        "another address": lambda: other.workers.register("127.0.0.1", 19_093, None, [("PLAINTEXT", "kafka", 9092)]),
    }
    for name, change in [*changes.items(), *reversed(changes.items())]:
        await change()
        await engine.workers.refresh()
        new = DirectWorker(engine, workers[0].settings)
        for version in VERSIONS:
            for operations in [{}, {"include_topic_authorized_operations": True}] if version >= 8 else [{}]:
                fields = {"topics": None if version else [], **operations}
                live = None
                while live != (live := engine.workers.live()):  # on a busy machine, a worker can expire meanwhile
                    kept, fresh = [await encoded(each, version, **fields) for each in (workers[0], new)]
                assert kept == fresh, (name, version)
                response = response_of(API, version, kept[8:])
                assert len(response.topics) == 3
                parts: list[bytes] = []
                API.get_codec(version).encode(response, parts.append)
                assert b"".join(parts) == kept[8 + (version >= API.flexible) :], "encoded as a whole"


async def encoded(worker: DirectWorker, version: int, **fields: Any) -> bytes:
    """Return the frame of a response."""
    request = read_request(request_frame(API, version, 1, **fields), feature_apis={})
    return b"".join(await respond(request, worker.broker, worker.session) or ())


async def test_a_topic_that_cannot_be_created_now_has_no_leader(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ensure(name: str, **_: Any) -> Any:
        raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "Redis is away.")

    monkeypatch.setattr(worker.engine.topics, "ensure", ensure)
    assert only(await ask(worker, "fresh"), "topics").error_code == ErrorCode.LEADER_NOT_AVAILABLE


async def test_without_live_workers_the_response_is_an_error(worker: DirectWorker) -> None:
    await worker.topic()
    await worker.engine.workers.deregister()
    await worker.engine.workers.refresh()
    response = await ask(worker, "orders", version=12)
    assert only(response, "topics").error_code == ErrorCode.LEADER_NOT_AVAILABLE
    assert not response.brokers
    for version in VERSIONS:  # there is no place for the error
        request = read_request(request_frame(API, version, 1, topics=None if version else []), feature_apis={})
        assert await respond(request, worker.broker, worker.session) is None
        assert request.closes
    request = read_request(request_frame(API, 13, 1, topics=[Asked(name="orders")]), feature_apis={})
    assert await respond(request, worker.broker, worker.session) is None, "librdkafka would abort for the error"
    assert request.closes


@pytest.mark.parametrize(("version", "topics"), [(12, None), (13, [Asked(name="orders")])])
@pytest.mark.parametrize("is_last", [True, False])
async def test_only_the_last_worker_closes_the_connection_if_it_leaves_during_a_request(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch, version: int, topics: Any, is_last: bool
) -> None:
    worker, other = workers
    load = worker.engine.log.load_leader_epochs

    async def leave_and_load(partitions: Any) -> Any:
        if is_last:
            await other.engine.workers.deregister()
        await worker.engine.workers.deregister()
        await worker.engine.workers.refresh()
        return await load(partitions)

    await worker.topic()
    monkeypatch.setattr("redbroker.broker.state.leader_epochs.READ_TIMEOUT_S", 30.0)
    monkeypatch.setattr(worker.engine.log, "load_leader_epochs", leave_and_load)
    request = read_request(request_frame(API, version, 1, topics=topics), feature_apis={})
    segments = await respond(request, worker.broker, worker.session)
    assert request.closes == is_last
    assert (segments is None) == is_last


@pytest.mark.parametrize("name", ["__consumer_offsets", "__transaction_state", "__share_group_state"])
async def test_an_internal_topic_of_kafka_is_created_only_on_purpose(
    worker: DirectWorker, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert only(await ask(worker, name), "topics").error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert f"for the topic {name} is refused. RedBroker never writes" in caplog.text
    wanted = create_topics.API.request.struct("topics")(name, 1, 1)
    created = only(await worker.send(create_topics.API, 7, topics=[wanted]), "topics")
    assert created.error_code == ErrorCode.NONE
    assert caplog.text.count(f"for the topic {name} asks to create it. RedBroker never writes") == 1
    assert only(await ask(worker, name), "topics").error_code == ErrorCode.NONE

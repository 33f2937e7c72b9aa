"""Fetch: records, waits, limits and errors."""

import asyncio
import time
import uuid
from typing import Any

import anyio
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.broker.api import metadata
from redbroker.broker.api.fetch import API
from redbroker.engine.log import reading
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.wire import schema
from redbroker.wire.records import read_header
from redbroker.wire.schema import NULL_UUID
from tests.broker.api.calls import put
from tests.support.signs import still_waits
from tests.support.truncation import save_log, truncate_log
from tests.support.worker import DirectWorker, a_batch, only, records_of

Wanted = API.request.struct("topics")
Part = API.request.struct("topics.partitions")
Forgotten = API.request.struct("forgotten_topics_data")
VERSIONS = range(API.low, API.high + 1)


async def fetch(worker: DirectWorker, *parts: Any, version: int = 12, topic: Topic | None = None, **fields: Any) -> Any:
    """Fetch partitions of `orders`. By default, the response is sent at once."""
    topic = topic or worker.engine.topics.get("orders")
    by_id = version >= 13 and topic is not None
    wanted = Wanted("orders", topic.id if by_id and topic else NULL_UUID, list(parts))
    return await worker.send(API, version, **{"max_wait_ms": 0, "min_bytes": 1, "topics": [wanted]} | fields)


def part(index: int = 0, offset: int = 0, max_bytes: int = 1 << 20, **fields: Any) -> Any:
    return Part(index, fetch_offset=offset, partition_max_bytes=max_bytes, **fields)


async def fetch_part(worker: DirectWorker, wanted: Any, **fields: Any) -> Any:
    """Fetch one partition, and return its result."""
    return only(await fetch(worker, wanted, **fields), "responses", "partitions")


async def fetch_one(worker: DirectWorker, offset: int = 0, **fields: Any) -> Any:
    return await fetch_part(worker, part(offset=offset), **fields)


async def waiting_fetch(worker: DirectWorker, wanted: Any, **fields: Any) -> asyncio.Task[Any]:
    """Begin a fetch, and return it when it waits for records."""
    fetching = asyncio.create_task(fetch_part(worker, wanted, **fields))
    assert await still_waits(fetching, worker.engine.notifications)
    return fetching


@pytest.mark.parametrize(
    ("error", "returned"),
    [
        (ErrorCode.REQUEST_TIMED_OUT, ErrorCode.NOT_LEADER_OR_FOLLOWER),
        (ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.NOT_LEADER_OR_FOLLOWER),
        (ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.KAFKA_STORAGE_ERROR),
        (ErrorCode.CLUSTER_AUTHORIZATION_FAILED, ErrorCode.UNKNOWN_SERVER_ERROR),
    ],
)
async def test_errors_that_consumers_do_not_expect_are_replaced(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch, error: ErrorCode, returned: ErrorCode
) -> None:
    await worker.topic()

    async def failing(reads: Any, **_: Any) -> list[KafkaError]:
        return [KafkaError(error) for _ in reads]

    monkeypatch.setattr(worker.engine.log, "read", failing)
    assert (await fetch_one(worker)).error_code == returned


@pytest.mark.parametrize("version", VERSIONS)
async def test_every_version_returns_the_produced_records(worker: DirectWorker, version: int) -> None:
    """Also with zstd: clients such as aiokafka 0.12 and rskafka read it, but send versions before v10."""
    topic = await worker.topic()
    await put(worker, a_batch(b"a"))
    await put(worker, a_batch(b"b", codec="zstd"))
    await put(worker, a_batch(b"c", None, codec="gzip"))
    response = await fetch(worker, part(), version=version)
    assert response.session_id == 0
    assert only(response, "responses").topic == ("orders" if version < 13 else "")
    assert only(response, "responses").topic_id == (NULL_UUID if version < 13 else topic.id)
    fetched = only(response, "responses", "partitions")
    assert (fetched.error_code, fetched.high_watermark, fetched.last_stable_offset) == (ErrorCode.NONE, 4, 4)
    assert fetched.log_start_offset == (0 if version >= 5 else -1)
    assert fetched.preferred_read_replica == -1
    assert [(record.offset, record.value) for record in records_of(fetched)] == [*enumerate([b"a", b"b", b"c", None])]
    assert read_header(fetched.records).partition_leader_epoch > 0


async def test_an_offset_inside_a_batch_returns_the_whole_batch(worker: DirectWorker) -> None:
    await worker.topic()
    await put(worker, a_batch(b"a", b"b", b"c"))
    await put(worker, a_batch(b"d"))
    fetched = await fetch_one(worker, offset=1)
    assert [record.offset for record in records_of(fetched)] == [0, 1, 2, 3]


async def test_a_large_batch_is_returned_whole(worker: DirectWorker) -> None:
    await worker.topic()
    values = [bytes([number]) * 900_000 for number in range(2)]
    for value in values:
        await put(worker, a_batch(value))
    fetched = await fetch_part(worker, part(max_bytes=1 << 22))
    assert [record.value for record in records_of(fetched)] == values


@pytest.mark.parametrize(("isolation_level", "aborted"), [(0, None), (1, [])])
async def test_of_an_empty_partition_only_the_aborted_list_of_read_uncommitted_is_null(
    worker: DirectWorker, isolation_level: int, aborted: list[Any] | None
) -> None:
    await worker.topic()
    fetched = await fetch_one(worker, isolation_level=isolation_level)
    assert (fetched.error_code, fetched.high_watermark) == (ErrorCode.NONE, 0)
    assert (fetched.records, fetched.aborted_transactions) == (b"", aborted)


async def test_tagged_fields_with_default_values_are_omitted(worker: DirectWorker) -> None:
    await worker.topic()
    fetched = await fetch_one(worker, version=16)
    bare = schema.get_encoder(API.response, 16, True)
    parts: list[bytes] = []
    bare(API.Response(responses=[API.response.struct("responses")(partitions=[fetched])]), parts.append)
    # Head: throttle 4, error 2, session 4, count 1, topic id 16, count 1. Partition: index 4, error 2, offsets 24,
    # null aborted list 1, replica 4, empty records 1. Then three empty tagged sections of one byte.
    assert len(b"".join(parts)) == 28 + 36 + 3


# --- limits ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limits", [(10, 1 << 20), (1 << 20, 10), (0, 0)])
async def test_one_batch_is_returned_even_if_it_exceeds_the_limits(
    worker: DirectWorker, limits: tuple[int, int]
) -> None:
    await worker.topic()
    await put(worker, a_batch(bytes(5000)))
    await put(worker, a_batch(bytes(5000)))
    response = await fetch(worker, part(max_bytes=limits[0]), max_bytes=limits[1])
    assert [record.offset for record in records_of(only(response, "responses", "partitions"))] == [0]


async def test_max_bytes_limits_all_partitions_together(worker: DirectWorker) -> None:
    await worker.topic(partitions=3)
    for index in range(3):
        for _ in range(4):
            await put(worker, a_batch(bytes(1000)), index)
    size = len(a_batch(bytes(1000)))
    response = await fetch(worker, *[part(index) for index in (2, 0, 1)], max_bytes=5 * size)
    fetched = {each.partition_index: len(records_of(each)) for each in only(response, "responses").partitions}
    assert fetched[2] == 4
    assert fetched[0] >= 1
    assert fetched[1] == 0


async def test_many_requests_at_the_same_time_share_the_memory(worker: DirectWorker) -> None:
    await worker.topic(partitions=3)
    for index in range(3):
        await put(worker, a_batch(bytes(1000)), index)
    worker.broker.reading_fetch_count = worker.engine.settings.frame_bytes_in_flight_max // 500
    response = await fetch(worker, *[part(index) for index in range(3)])
    fetched = {each.partition_index: len(records_of(each)) for each in only(response, "responses").partitions}
    assert fetched == {0: 1, 1: 0, 2: 0}


async def test_responses_are_small_while_clients_have_not_read_others(worker: DirectWorker) -> None:
    await worker.topic(partitions=2)
    for index in range(2):
        await put(worker, a_batch(bytes(1000)), index)
    worker.broker.budget.unread_bytes = worker.broker.budget.bytes_max
    response = await fetch(worker, *[part(index) for index in range(2)])
    fetched = {each.partition_index: len(records_of(each)) for each in only(response, "responses").partitions}
    assert fetched == {0: 1, 1: 0}


async def test_partition_max_bytes_limits_each_partition(worker: DirectWorker) -> None:
    await worker.topic()
    for _ in range(4):
        await put(worker, a_batch(bytes(1000)))
    size = len(a_batch(bytes(1000)))
    response = await fetch(worker, part(max_bytes=2 * size))
    assert len(records_of(only(response, "responses", "partitions"))) == 2


# --- waiting --------------------------------------------------------------------------------------------------


async def test_an_append_ends_the_wait_at_once(workers: list[DirectWorker]) -> None:
    await workers[0].topic()
    fetching = await waiting_fetch(workers[0], part(), max_wait_ms=20_000)
    await put(workers[1], a_batch(b"a"))
    assert [record.value for record in records_of(await asyncio.wait_for(fetching, 4))] == [b"a"]


async def test_a_fetch_waits_for_min_bytes(worker: DirectWorker) -> None:
    await worker.topic()
    size = len(a_batch(bytes(100)))
    fetching = await waiting_fetch(worker, part(), max_wait_ms=20_000, min_bytes=3 * size)
    for _ in range(3):
        assert await still_waits(fetching, worker.engine.notifications)
        await put(worker, a_batch(bytes(100)))
    assert len(records_of(await asyncio.wait_for(fetching, 10))) == 3


@pytest.mark.virtual_time
async def test_after_max_wait_a_fetch_returns_the_existing_records(worker: DirectWorker) -> None:
    await worker.topic()
    await put(worker, a_batch(b"a"))
    started_s = time.monotonic()
    fetched = await fetch_one(worker, max_wait_ms=300, min_bytes=1 << 20)
    assert 0.29 < time.monotonic() - started_s < 2
    assert len(records_of(fetched)) == 1


async def test_a_fetch_does_not_wait_for_more_than_max_bytes(worker: DirectWorker) -> None:
    await worker.topic()
    for _ in range(2):
        await put(worker, a_batch(bytes(600)))
    with anyio.fail_after(10):
        response = await fetch(worker, part(max_bytes=1_000), max_wait_ms=20_000, min_bytes=900)
    assert len(records_of(only(response, "responses", "partitions"))) == 1


async def test_an_error_is_returned_at_once(worker: DirectWorker) -> None:
    await worker.topic(partitions=1)
    with anyio.fail_after(5):
        response = await fetch(worker, part(0), part(1), max_wait_ms=20_000)
    assert [each.error_code for each in only(response, "responses").partitions] == [
        ErrorCode.NONE,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ]


@pytest.mark.virtual_time
async def test_the_error_of_an_unreachable_master_is_returned_at_the_end_of_the_wait(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the error was returned at once, the client would retry at once."""
    await worker.topic(partitions=2)
    read = worker.engine.log.read
    epoch_end = worker.engine.log.epoch_end

    async def unanswered(reads: Any, **how: Any) -> list[Any]:
        results = await read(reads, **how)
        error = KafkaError(ErrorCode.REQUEST_TIMED_OUT)
        return [error if each.partition == 1 else result for each, result in zip(reads, results, strict=True)]

    async def unanswered_end(wants: Any, **how: Any) -> list[Any]:
        ends = await epoch_end(wants, **how)
        error = KafkaError(ErrorCode.REQUEST_TIMED_OUT)
        return [error if want[1] == 1 else end for want, end in zip(wants, ends, strict=True)]

    async def result_of(*parts: Any) -> tuple[float, list[int], int]:
        started_s = time.monotonic()
        partitions = only(await fetch(worker, *parts, max_wait_ms=600), "responses").partitions
        codes = [each.error_code for each in partitions]
        return time.monotonic() - started_s, codes, len(records_of(partitions[0]))

    monkeypatch.setattr(worker.engine.log, "read", unanswered)
    monkeypatch.setattr(worker.engine.log, "epoch_end", unanswered_end)
    both = [ErrorCode.NONE, ErrorCode.NOT_LEADER_OR_FOLLOWER]
    for parts in ((part(0), part(1)), (part(0, last_fetched_epoch=1), part(1, last_fetched_epoch=1))):
        took_s, codes, _ = await result_of(*parts)
        assert (took_s > 0.5, codes) == (True, both)
    took_s, codes, _ = await result_of(part(1, last_fetched_epoch=1))
    assert (took_s > 0.5, codes) == (True, both[1:])
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(put_soon, worker)
        took_s, codes, count = await result_of(part(0), part(1))
    assert (took_s < 0.5, codes, count) == (True, both, 1)


async def put_soon(worker: DirectWorker) -> None:
    await anyio.sleep(0.1)
    await put(worker, a_batch(b"a"))


async def test_a_draining_worker_ends_the_wait_at_once(worker: DirectWorker) -> None:
    await worker.topic()
    fetching = await waiting_fetch(worker, part(), max_wait_ms=60_000)
    worker.broker.drain()
    with anyio.fail_after(5):
        await fetching
        assert (await fetch_one(worker, max_wait_ms=60_000)).error_code == ErrorCode.NONE


# --- errors ---------------------------------------------------------------------------------------------------


async def test_an_offset_out_of_range_returns_the_range_of_the_log(worker: DirectWorker) -> None:
    topic = await worker.topic()
    for _ in range(3):
        await put(worker, a_batch(b"a", b"b"))
    assert await worker.engine.log.trim([(topic, 0, 2)]) == [2]
    for offset in (1, 7, -1):
        fetched = await fetch_one(worker, offset=offset)
        assert fetched.error_code == ErrorCode.OFFSET_OUT_OF_RANGE
        assert (fetched.log_start_offset, fetched.high_watermark, len(fetched.records)) == (2, 6, 0)
    assert (await fetch_one(worker, offset=6)).error_code == ErrorCode.NONE


async def test_a_lost_log_returns_an_error_that_clients_report(worker: DirectWorker) -> None:
    topic = await worker.topic()
    await put(worker, a_batch())
    log = worker.engine.log.partitions.get(topic, 0).keys.log
    await worker.engine.storage.call(log, "DEL", log)
    assert (await fetch_one(worker)).error_code == ErrorCode.NONE  # this worker still has the records
    worker.engine.log.partitions.get(topic, 0).recent = None
    assert (await fetch_one(worker)).error_code == ErrorCode.CORRUPT_MESSAGE


async def test_after_a_fenced_fetch_metadata_contains_the_new_epoch(worker: DirectWorker) -> None:
    topic = await worker.topic()
    await put(worker, a_batch())
    wanted = metadata.API.request.struct("topics")(name="orders")

    async def leader_epoch() -> int:
        response = await worker.send(metadata.API, 9, topics=[wanted])
        return int(only(response, "topics", "partitions").leader_epoch)

    before = await leader_epoch()
    state = f"{worker.broker.settings.key_prefix}:{{orders:0}}:state"
    await worker.engine.storage.call(state.encode(), "HSET", state, "rid", "0" * 40)  # like a write of another master
    assert (await fetch_one(worker, offset=1)).error_code == ErrorCode.NONE
    fenced = await fetch(worker, part(offset=1, current_leader_epoch=before), topic=topic)
    assert only(fenced, "responses", "partitions").error_code == ErrorCode.FENCED_LEADER_EPOCH
    assert await leader_epoch() > before


async def test_an_old_leader_epoch_is_fenced_and_the_response_contains_the_leader(worker: DirectWorker) -> None:
    await worker.topic()
    await put(worker, a_batch())
    epoch = read_header((await fetch_one(worker)).records).partition_leader_epoch
    response = await fetch(worker, part(current_leader_epoch=epoch - 1), version=16)
    fetched = only(response, "responses", "partitions")
    assert fetched.error_code == ErrorCode.FENCED_LEADER_EPOCH
    assert (fetched.current_leader.leader_id, fetched.current_leader.leader_epoch) == (worker.broker.node_id, epoch)
    assert only(response, "node_endpoints").port == 19_092
    newer = await fetch_part(worker, part(current_leader_epoch=epoch + 1))
    assert newer.error_code == ErrorCode.UNKNOWN_LEADER_EPOCH
    same = await fetch_part(worker, part(current_leader_epoch=epoch))
    assert same.error_code == ErrorCode.NONE


async def test_the_response_contains_the_end_of_a_last_fetched_epoch_that_lost_records(worker: DirectWorker) -> None:
    await worker.topic()
    await put(worker, a_batch(b"a", b"b"))
    epoch = read_header((await fetch_one(worker)).records).partition_leader_epoch
    fetched = await fetch_part(worker, part(offset=2, last_fetched_epoch=epoch))
    assert (fetched.error_code, fetched.diverging_epoch.epoch) == (ErrorCode.NONE, -1)
    fetched = await fetch_part(worker, part(offset=5, last_fetched_epoch=epoch))
    assert (fetched.error_code, len(fetched.records)) == (ErrorCode.NONE, 0)
    assert (fetched.diverging_epoch.epoch, fetched.diverging_epoch.end_offset) == (epoch, 2)
    fetched = await fetch_part(worker, part(last_fetched_epoch=epoch + 1))
    assert fetched.error_code == ErrorCode.OFFSET_OUT_OF_RANGE


async def test_a_client_without_leader_epoch_notices_that_records_were_lost_while_it_waited(
    worker: DirectWorker,
) -> None:
    storage = worker.engine.storage
    first = TopicPartition("orders", 0)
    topic = await worker.topic()
    await put(worker, a_batch(b"a", b"b"))
    await save_log(storage, first)
    await put(worker, a_batch(b"c"))
    await put(worker, a_batch(b"d"))
    epoch = read_header((await fetch_one(worker)).records).partition_leader_epoch
    waiting = part(offset=4, last_fetched_epoch=epoch)
    fetching = await waiting_fetch(worker, waiting, topic=topic, max_wait_ms=5_000)
    await truncate_log(storage, first)
    for value in (b"e", b"f", b"g"):
        await put(worker, a_batch(value))
    fetched = await fetching
    assert (fetched.error_code, records_of(fetched)) == (ErrorCode.FENCED_LEADER_EPOCH, [])
    fetched = await fetch_part(worker, waiting, topic=topic)
    assert (fetched.diverging_epoch.epoch, fetched.diverging_epoch.end_offset) == (epoch, 2)


async def test_an_unknown_topic_has_its_own_error_by_name_and_by_id(worker: DirectWorker) -> None:
    response = await fetch(worker, part())
    fetched = only(response, "responses", "partitions")
    assert (fetched.error_code, fetched.high_watermark) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1)
    for topic_id in (uuid.uuid4(), NULL_UUID):
        response = await worker.send(API, 13, max_wait_ms=0, min_bytes=1, topics=[Wanted("", topic_id, [part()])])
        assert only(response, "responses").topic_id == topic_id
        assert only(response, "responses", "partitions").error_code == ErrorCode.UNKNOWN_TOPIC_ID


async def test_redis_is_asked_once_for_all_partitions_of_unknown_topics(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    reload = worker.engine.topics.reload
    reloads = []

    async def counted(*, check: bool = False) -> None:
        if not check:  # only the periodic reload checks
            reloads.append(1)
        await reload(check=check)

    monkeypatch.setattr(worker.engine.topics, "reload", counted)
    wanted = [Wanted(topic_id=uuid.uuid4(), partitions=[part(0), part(1)]) for _ in range(50)]
    response = await worker.send(API, 13, max_wait_ms=0, min_bytes=1, topics=wanted)
    codes = [result.error_code for topic in response.responses for result in topic.partitions]
    assert codes == [ErrorCode.UNKNOWN_TOPIC_ID] * 100
    assert len(reloads) == 1


async def test_records_that_compaction_has_deleted_are_not_counted(worker: DirectWorker) -> None:
    topic = await worker.topic()
    compacted = Append.of(topic, 0, a_batch(b"a", b"b", last_offset_delta=9))
    await worker.engine.log.append([compacted, compacted], acks=1, timeout_ms=1000)
    assert (await fetch_one(worker)).high_watermark == 20
    assert worker.broker.metrics.get_topic_stats("orders").records_out == 4


# --- sessions -------------------------------------------------------------------------------------------------


async def test_an_incremental_fetch_returns_only_changes_and_no_forgotten_partition(worker: DirectWorker) -> None:
    await worker.topic(partitions=3)
    full = await fetch(worker, *[part(index) for index in range(3)], session_epoch=0)
    assert full.session_id > 0
    assert len(only(full, "responses").partitions) == 3
    idle = await worker.send(API, 12, max_wait_ms=0, min_bytes=1, session_id=full.session_id, session_epoch=1)
    assert (idle.error_code, idle.session_id, idle.responses) == (0, full.session_id, [])
    await put(worker, a_batch(b"a"), 1)
    news = await worker.send(API, 12, max_wait_ms=0, min_bytes=1, session_id=full.session_id, session_epoch=2)
    fetched = only(news, "responses", "partitions")
    assert (fetched.partition_index, len(records_of(fetched))) == (1, 1)
    await put(worker, a_batch(), 2)
    forget = {"forgotten_topics_data": [Forgotten("orders", partitions=[1])]}
    news = await worker.send(API, 12, max_wait_ms=0, min_bytes=1, session_id=full.session_id, session_epoch=3, **forget)
    assert only(news, "responses", "partitions").partition_index == 2


async def test_the_response_for_an_invalid_session_is_only_an_error(worker: DirectWorker) -> None:
    await worker.topic()
    unknown = await fetch(worker, part(), session_id=4711, session_epoch=3)
    assert (unknown.error_code, unknown.session_id) == (ErrorCode.FETCH_SESSION_ID_NOT_FOUND, 0)
    assert not unknown.responses
    full = await fetch(worker, part(), session_epoch=0)
    wrong = await fetch(worker, part(), session_id=full.session_id, session_epoch=3)
    assert (wrong.error_code, wrong.responses) == (ErrorCode.INVALID_FETCH_SESSION_EPOCH, [])


async def test_a_session_keeps_the_old_id_of_a_topic_that_was_created_again(worker: DirectWorker) -> None:
    topic = await worker.topic()
    full = await fetch(worker, part(), version=13, session_epoch=0)
    await worker.engine.topics.delete("orders")
    await worker.topic()
    await put(worker, a_batch())
    response = await worker.send(API, 13, max_wait_ms=0, min_bytes=1, session_id=full.session_id, session_epoch=1)
    assert only(response, "responses").topic_id == topic.id
    assert only(response, "responses", "partitions").error_code == ErrorCode.UNKNOWN_TOPIC_ID


async def test_a_wait_for_more_bytes_ends_when_another_worker_has_appended_them(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The records that this worker has in memory are too few. It must not return to them again and again."""
    monkeypatch.setattr(reading, "PROVEN_S", 60)  # with uvloop, the time stands still within an iteration
    first, second = workers
    first.engine.log.keep_recent(1 << 20)
    await first.topic()
    await second.engine.topics.reload()
    await fetch_one(first, max_wait_ms=200)  # the subscription begins
    fetching = await waiting_fetch(first, part(), max_wait_ms=20_000, min_bytes=1_000)
    began_s = time.monotonic()
    await put(first, a_batch(b"a"))
    await put(second, a_batch(bytes(2_000)))
    assert records_of(await fetching)
    assert time.monotonic() - began_s < 4

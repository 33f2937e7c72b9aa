"""ShareFetch and ShareAcknowledge, at a worker without sockets."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import share_acknowledge, share_fetch, share_group_heartbeat
from redbroker.broker.session import Session
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.reader import ShareReader
from redbroker.engine.shares.shares import ShareLimits
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_batch_headers
from tests.support.servers import Server
from tests.support.signs import still_waits
from tests.support.worker import DirectWorker, a_batch, records_of

FETCH = share_fetch.API
ACKNOWLEDGE = share_acknowledge.API
Wanted = FETCH.request.struct("topics")
Partition = FETCH.request.struct("topics.partitions")
Batch = FETCH.request.struct("topics.partitions.acknowledgement_batches")
ACCEPT = 1
RELEASE = 2
REJECT = 3
RENEW = 4
STRICT = 1


@pytest.fixture
async def worker(valkey: Server) -> AsyncIterator[DirectWorker]:
    settings = Settings(storage_url=valkey.url, group_share_auto_offset_reset="earliest")
    async with open_engine(settings) as engine:
        yield DirectWorker(engine, settings)


@pytest.fixture
async def topic(worker: DirectWorker) -> Topic:
    """Has two partitions. A member of the group reads it."""
    topic = await worker.topic("jobs", 2)
    member = {"group_id": "g", "member_id": "first", "subscribed_topic_names": ["jobs"]}
    assert not (await worker.send(share_group_heartbeat.API, 1, **member)).error_code
    return topic


async def put(topic: Topic, worker: DirectWorker, *values: bytes, partition: int = 0) -> None:
    """Append one batch."""
    entry = Append.of(topic, partition, a_batch(*values))
    assert not isinstance((await worker.engine.log.append([entry], acks=-1, timeout_ms=5000))[0], KafkaError)


class Member:
    """A member of the group `g`, with a session at the worker."""

    def __init__(self, worker: DirectWorker, topic: Topic, name: str = "ann") -> None:
        self.worker = worker
        self.topic = topic
        self.name = name
        self.epoch = 0

    async def fetch(self, *said: tuple[int, int, Sequence[int]], partition: int = 0, **fields: Any) -> Any:
        """Send a ShareFetch with acknowledgements. Returns the response."""
        batches = [Batch(first, last, kinds) for first, last, kinds in said]
        wanted = [Wanted(self.topic.id, [Partition(partition, batches)])] if said or not self.epoch else []
        defaults = {
            "group_id": "g",
            "member_id": self.name,
            "share_session_epoch": self.epoch,
            "max_records": 100,
            "max_bytes": 1 << 20,
            "share_acquire_mode": STRICT,
            "topics": wanted,
        }
        self.epoch += 1
        return await self.worker.send(FETCH, 2, **(defaults | fields))

    async def acquire(self, *said: tuple[int, int, Sequence[int]], **fields: Any) -> list[tuple[int, int, int]]:
        """The ranges that the member acquires: first offset, last offset, attempts."""
        response = await self.fetch(*said, **fields)
        assert not response.error_code
        return [
            (each.first_offset, each.last_offset, each.delivery_count)
            for topic in response.responses
            for partition in topic.partitions
            for each in partition.acquired_records
        ]

    async def acknowledge(self, *said: tuple[int, int, Sequence[int]], **fields: Any) -> int:
        """Send a ShareAcknowledge. Returns the error of the partition, or of the response."""
        batches = [Batch(first, last, kinds) for first, last, kinds in said]
        defaults = {
            "group_id": "g",
            "member_id": self.name,
            "share_session_epoch": self.epoch,
            "topics": [Wanted(self.topic.id, [Partition(0, batches)])],
        }
        self.epoch += 1
        response = await self.worker.send(ACKNOWLEDGE, 2, **(defaults | fields))
        if response.error_code:
            return int(response.error_code)
        return int(response.responses[0].partitions[0].error_code)


async def test_members_acquire_different_records_of_a_batch(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, *(b"%d" % number for number in range(10)))
    ann = Member(worker, topic)
    ben = Member(worker, topic, "ben")
    response = await ann.fetch(max_records=4)
    [partition] = response.responses[0].partitions
    assert response.acquisition_lock_timeout_ms == 30_000
    assert [each.value for each in records_of(partition)] == [b"%d" % number for number in range(10)]
    assert [(each.first_offset, each.last_offset) for each in partition.acquired_records] == [(0, 3)]
    assert await ben.acquire() == [(4, 9, 1)]


async def test_a_batch_is_not_divided_in_the_other_mode(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, *(b"%d" % number for number in range(10)))
    await put(topic, worker, b"10")
    assert await Member(worker, topic).acquire(max_records=4, share_acquire_mode=0) == [(0, 9, 1)]


async def test_acknowledgements_of_a_fetch_come_first(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, *(b"%d" % number for number in range(5)))
    ann = Member(worker, topic)
    assert await ann.acquire() == [(0, 4, 1)]
    assert await ann.acquire((0, 4, [ACCEPT, RELEASE, RELEASE, REJECT, ACCEPT])) == [(1, 2, 2)]
    assert await ann.acquire((2, 2, [ACCEPT])) == []
    assert await ann.acknowledge((2, 2, [ACCEPT])) == ErrorCode.INVALID_RECORD_STATE


async def test_wrong_acknowledgements_change_nothing(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, *(b"%d" % number for number in range(5)))
    ann = Member(worker, topic)
    await ann.acquire()
    for said in (
        [(3, 2, [1])],
        [(0, 1, [])],
        [(0, 2, [1, 1])],
        [(0, 0, [5])],
        [(0, 1, [1]), (1, 2, [1])],
        [(0, 0, [4])],
        [(0, 19_999, [1, 2] * 10_000)],
        [(offset, offset, [1]) for offset in range(10_001)],
    ):
        assert await ann.acknowledge(*said) == ErrorCode.INVALID_REQUEST, said  # type: ignore[arg-type]
    for last_offset in (5, 2**53, 2**63 - 1):
        said = (0, 1, [ACCEPT]), (4, last_offset, [ACCEPT])
        assert await ann.acknowledge(*said) == ErrorCode.INVALID_RECORD_STATE
    assert await ann.acknowledge((0, 4, [ACCEPT])) == 0


async def test_a_session_has_a_limited_number_of_partitions(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, b"0")
    ann = Member(worker, topic)
    many = [Wanted(topic.id, [Partition(number, []) for number in range(10_003)])]
    assert (await ann.fetch(topics=many)).error_code == ErrorCode.INVALID_REQUEST
    ann.epoch = 0
    assert await ann.acquire() == [(0, 0, 1)]


async def test_a_group_without_members_cannot_begin(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, b"0")
    ann = Member(worker, topic)
    assert (await ann.fetch(group_id="typo")).error_code == ErrorCode.GROUP_ID_NOT_FOUND
    assert (await worker.engine.shares.of(topic, 0, "typo").describe()).next_offset == -1


async def test_a_renewed_lock_begins_again(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, b"0", b"1")
    ann = Member(worker, topic)
    ben = Member(worker, topic, "ben")
    configs = worker.engine.topics.configs
    assert await ann.acquire() == [(0, 1, 1)]
    await configs.change_group("g", {"share.record.lock.duration.ms": "1000"})
    assert await ann.acknowledge((1, 1, [RENEW]), is_renew_ack=True) == 0
    assert await ben.acquire(max_wait_ms=20_000) == [(1, 1, 2)]
    assert await ann.acknowledge((0, 0, [ACCEPT])) == 0


async def test_a_fetch_with_a_late_acknowledgement_acquires_the_record_again(
    worker: DirectWorker, topic: Topic
) -> None:
    await put(topic, worker, b"0")
    share = worker.engine.shares.of(topic, 0, "g")
    await share.acquire("ann", ShareLimits(lock_ms=0), end=1, max_records=1, begin=0)
    ann = Member(worker, topic)
    await ann.fetch(max_records=0)
    [partition] = (await ann.fetch((0, 0, [ACCEPT]), max_wait_ms=20_000)).responses[0].partitions
    assert partition.acknowledge_error_code == ErrorCode.INVALID_RECORD_STATE
    assert [each.delivery_count for each in partition.acquired_records] == [2]


async def test_a_new_session_has_the_configs_that_were_set_at_another_worker(
    worker: DirectWorker, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker.engine.topics, "changed", lambda: None)  # the notification is late
    async with open_engine(worker.settings) as other:
        await other.topics.configs.change_group("g", {"share.record.lock.duration.ms": "3000"})
        assert (await Member(worker, topic).fetch(max_records=0)).acquisition_lock_timeout_ms == 3000


async def test_a_group_config_forbids_to_renew_locks(worker: DirectWorker, topic: Topic) -> None:
    await worker.engine.topics.configs.change_group("g", {"share.renew.acknowledge.enable": "false"})
    await put(topic, worker, b"0")
    ann = Member(worker, topic)
    await ann.acquire()
    assert await ann.acknowledge((0, 0, [RENEW]), is_renew_ack=True) == ErrorCode.INVALID_RECORD_STATE
    assert await ann.acknowledge((0, 0, [ACCEPT]), is_renew_ack=True) == 0


async def test_a_fetch_waits_for_records(worker: DirectWorker, topic: Topic) -> None:
    ann = Member(worker, topic)
    waiting = asyncio.create_task(ann.acquire(max_wait_ms=10_000))
    assert await still_waits(waiting, worker.engine.notifications)
    await put(topic, worker, b"0")
    assert await waiting == [(0, 0, 1)]


async def test_the_epoch_of_a_session_is_checked(worker: DirectWorker, topic: Topic) -> None:
    ann = Member(worker, topic)
    assert (await ann.fetch(share_session_epoch=1)).error_code == ErrorCode.SHARE_SESSION_NOT_FOUND
    ann.epoch = 0
    assert (await ann.fetch((0, 0, [ACCEPT]))).error_code == ErrorCode.INVALID_REQUEST
    ann.epoch = 0
    assert not (await ann.fetch()).error_code
    assert (await ann.fetch(share_session_epoch=2)).error_code == ErrorCode.INVALID_SHARE_SESSION_EPOCH
    assert await ann.acknowledge((0, 0, [ACCEPT]), share_session_epoch=0) == ErrorCode.INVALID_SHARE_SESSION_EPOCH


@pytest.mark.parametrize("how", ["last request", "disconnect"])
async def test_the_end_of_a_session_releases_its_records(worker: DirectWorker, topic: Topic, how: str) -> None:
    await put(topic, worker, b"0", b"1")
    ann = Member(worker, topic)
    ben = Member(worker, topic, "ben")
    assert await ann.acquire() == [(0, 1, 1)]
    if how == "last request":
        assert not (await ann.fetch((0, 0, [ACCEPT]), share_session_epoch=-1)).error_code
    else:
        worker.connection.end()
        worker.connection = type(worker.connection)()
    assert await ben.acquire(max_wait_ms=900) == [(1 if how == "last request" else 0, 1, 2)]
    assert (await ann.fetch()).error_code == ErrorCode.SHARE_SESSION_NOT_FOUND


async def test_partitions_take_turns(worker: DirectWorker, topic: Topic) -> None:
    for partition in (0, 1):
        for _ in range(3):
            await put(topic, worker, b"x", partition=partition)
    ann = Member(worker, topic)
    seen = []
    both = [Wanted(topic.id, [Partition(0, []), Partition(1, [])])]
    for _ in range(4):
        response = await ann.fetch(topics=both, max_records=1)
        seen += [each.partition_index for each in response.responses[0].partitions]
    assert seen == [0, 1, 0, 1]


async def test_unknown_topics_and_partitions_are_errors(worker: DirectWorker, topic: Topic) -> None:
    ann = Member(worker, topic)
    response = await ann.fetch(partition=7)
    assert response.responses[0].partitions[0].error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    await worker.engine.topics.delete("jobs")
    ann = Member(worker, topic, "ben")
    assert (await ann.fetch()).responses[0].partitions[0].error_code == ErrorCode.UNKNOWN_TOPIC_ID


async def test_a_worker_limits_its_sessions(worker: DirectWorker, topic: Topic) -> None:
    worker.broker.share_sessions.sessions_max = 1
    await Member(worker, topic).fetch()
    assert (await Member(worker, topic, "ben").fetch()).error_code == ErrorCode.SHARE_SESSION_LIMIT_REACHED


async def test_a_user_with_all_sessions_does_not_keep_others_out(worker: DirectWorker, topic: Topic) -> None:
    worker.broker.share_sessions.sessions_max = 12
    errors = []
    for number, name in enumerate([*["ann"] * 13, "ben"]):
        worker.connection, worker.session = ConnectionState(), Session("127.0.0.1", f"User:{name}")
        errors.append((await Member(worker, topic, f"{name}{number}").fetch()).error_code)
    assert errors == [*[ErrorCode.NONE] * 12, ErrorCode.SHARE_SESSION_LIMIT_REACHED, ErrorCode.NONE]


async def test_the_records_have_their_offsets(worker: DirectWorker, topic: Topic) -> None:
    await put(topic, worker, b"0", b"1")
    await put(topic, worker, b"2")
    response = await Member(worker, topic).fetch()
    headers = iter_batch_headers(response.responses[0].partitions[0].records)
    assert [(each.base_offset, each.partition_leader_epoch) for each in headers] == [(0, 1), (2, 1)]


@pytest.mark.parametrize(
    ("error", "returned", "waits"),
    [
        (ErrorCode.REQUEST_TIMED_OUT, ErrorCode.NOT_LEADER_OR_FOLLOWER, True),
        (ErrorCode.KAFKA_STORAGE_ERROR, ErrorCode.KAFKA_STORAGE_ERROR, True),
        (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, False),
        (ErrorCode.CLUSTER_AUTHORIZATION_FAILED, ErrorCode.UNKNOWN_SERVER_ERROR, False),
    ],
)
async def test_errors_that_consumers_do_not_expect_are_replaced(
    worker: DirectWorker,
    topic: Topic,
    monkeypatch: pytest.MonkeyPatch,
    error: ErrorCode,
    returned: ErrorCode,
    waits: bool,
) -> None:
    """While Redis is unreachable, a request waits, and a member does not repeat it all the time."""
    calls = 0

    async def failing(_: ShareReader, partitions: Sequence[Any], **options: Any) -> list[KafkaError]:
        nonlocal calls
        calls += 1
        return [KafkaError(error)]

    monkeypatch.setattr(ShareReader, "read", failing)
    response = await Member(worker, topic).fetch(max_wait_ms=300)
    assert response.responses[0].partitions[0].error_code == returned
    assert (calls > 1) == waits

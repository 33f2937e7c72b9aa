"""Whatever errors the log returns, and in whatever order: each record is stored once, in order, or it fails."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest import mock
from uuid import UUID

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.clock import Clock
from redbroker.client.errors import DeliveryError
from redbroker.client.producer.batch import Batch
from redbroker.client.producer.buffer_pool import BufferPool
from redbroker.client.producer.config import ProducerConfig
from redbroker.client.producer.partition_queue import PartitionQueue, ProducerState
from redbroker.engine.log.appends import Appended
from redbroker.engine.log.log import Append, pass_result
from redbroker.engine.log.lost_writes import LostWrites
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import iter_records
from tests.support.repetitions import quick_and_long
from tests.support.waiting import until

TOPIC = Topic("orders", UUID(int=1), 1)

STORED, REPLY_LOST, TIMED_OUT, NO_LEADER, FAILOVER, REJECTED = range(6)
"""What happens to one append. `REPLY_LOST`: it is stored, but reported as timed out."""


class ScriptedLog:
    """Checks sequences as lib/producers.lua does. The test's script sets the result of each append."""

    def __init__(self, script: list[int]) -> None:
        self.script = list(script)
        self.records: list[bytes] = []
        self.producers: dict[int, tuple[int, list[tuple[int, int, int]]]] = {}
        self.in_flight = 0
        self.most_in_flight = 0

    def submit_batch(self, topic: Topic, partition: int, batch: bytes, acks: int, timeout_ms: int, done: Any) -> None:
        loop = asyncio.get_running_loop()
        reply = loop.create_future()
        pass_result(reply, done)
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        loop.call_soon(self.reply, Append.of(topic, partition, batch), reply)

    def get_master(self, topic: Topic, number: int) -> object:
        return None

    def get_throttle_ms(self, topic: Topic, partition: int) -> int:
        return 0

    def reply(self, entry: Append, reply: asyncio.Future[Any]) -> None:
        self.in_flight -= 1
        event = self.script.pop(0) if self.script else STORED
        if event in (TIMED_OUT, NO_LEADER):
            code = ErrorCode.REQUEST_TIMED_OUT if event == TIMED_OUT else ErrorCode.NOT_LEADER_OR_FOLLOWER
            reply.set_result(KafkaError(code))
            return
        if event == REJECTED:
            reply.set_result(KafkaError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED))
            return
        if event == FAILOVER:  # the new master lacks the producer's last batch
            self.producers = {
                key: (epoch, window[:1] + window[1:-1]) for key, (epoch, window) in self.producers.items()
            }
        result = self.append(entry)
        reply.set_result(KafkaError(ErrorCode.REQUEST_TIMED_OUT) if event == REPLY_LOST else result)

    def append(self, entry: Append) -> Appended | KafkaError:
        head = entry.header
        if head.producer_id < 0:
            self.records += [record.value or b"" for record in iter_records(entry.batch)]
            return Appended(len(self.records) - head.count, 0, 1, False)
        epoch, window = self.producers.get(head.producer_id, (-1, []))
        first = head.base_sequence
        last = head.base_sequence + head.count - 1
        if epoch == head.producer_epoch and window:
            for low, high, offset in window[-5:]:
                if (low, high) == (first, last):
                    return Appended(offset, 0, 1, True)
            if window[-1][1] + 1 != first:
                return KafkaError(ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER)
        elif head.producer_epoch < epoch:
            return KafkaError(ErrorCode.INVALID_PRODUCER_EPOCH)
        elif epoch >= 0 and head.producer_epoch > epoch and first != 0:
            return KafkaError(ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER)
        elif epoch != head.producer_epoch:
            window = []
        base = len(self.records)
        self.records += [record.value or b"" for record in iter_records(entry.batch)]
        self.producers[head.producer_id] = (head.producer_epoch, [*window, (first, last, base)])
        return Appended(base, 0, 1, False)


def state_for(log: ScriptedLog, **settings: Any) -> ProducerState:
    ids = iter(range(1_000_000))
    topics = SimpleNamespace(reload=lambda: asyncio.sleep(0), get=lambda name: TOPIC)
    producer_ids = SimpleNamespace(take=lambda *_: next(ids))
    engine: Any = SimpleNamespace(log=log, topics=topics, producer_ids=producer_ids, server="Redis", is_remote=False)
    config = ProducerConfig(compression="none", batch_bytes=60, **settings)
    config = config.model_copy(update={"retry_backoff_ms": 0})
    engine.lost_writes = LostWrites(engine.topics, engine.log, lambda *_: None, asks_masters=False)
    return ProducerState(engine, config, BufferPool(1_000_000), Clock())


async def deliver(count: int, state: ProducerState) -> list[Any]:
    """Send records, some of them in later iterations of the event loop. Returns a `Sent` or an error for each."""
    queue = PartitionQueue(state, TOPIC, 0)
    futures = []
    for number in range(count):
        futures.append(queue.add(1, None, b"%d" % number, (), 34))
        if number % 7 == 0:
            await asyncio.sleep(0)
    async with asyncio.timeout(30):
        return await asyncio.gather(*futures, return_exceptions=True)


@pytest.mark.parametrize("examples", quick_and_long(40, 150))
def test_after_retriable_errors_records_are_stored_once_and_in_order(examples: int) -> None:
    @settings(max_examples=examples)
    @given(st.lists(st.sampled_from([STORED, STORED, STORED, REPLY_LOST, TIMED_OUT, NO_LEADER]), max_size=40))
    def check_example(script: list[int]) -> None:
        log = ScriptedLog(script)
        results = asyncio.run(deliver(40, state_for(log)))
        assert log.records == [b"%d" % number for number in range(40)]
        assert [sent.offset for sent in results] == list(range(40))
        assert log.most_in_flight <= 5

    check_example()


@pytest.mark.parametrize("examples", quick_and_long(40, 150))
def test_rejected_records_fail_and_do_not_block_the_next_ones(examples: int) -> None:
    @settings(max_examples=examples)
    @given(
        st.lists(st.sampled_from([STORED, STORED, REPLY_LOST, TIMED_OUT, NO_LEADER, REJECTED, FAILOVER]), max_size=40)
    )
    @example([STORED, REPLY_LOST, STORED, FAILOVER, FAILOVER])
    def check_example(script: list[int]) -> None:
        log = ScriptedLog(script)
        results = asyncio.run(deliver(40, state_for(log)))
        for number, sent in enumerate(results):
            if isinstance(sent, DeliveryError):
                assert sent.record.value == b"%d" % number
                assert sent.code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED
            else:
                assert log.records[sent.offset] == b"%d" % number
        offsets = [sent.offset for sent in results if not isinstance(sent, DeliveryError)]
        assert len(offsets) == len(set(offsets))
        if FAILOVER not in script:  # it can remove the sequence of a stored batch, which is then stored again, later
            assert offsets == sorted(offsets)

    check_example()


async def test_batches_in_flight_are_limited_for_each_topic_and_master(monkeypatch: pytest.MonkeyPatch) -> None:
    log = ScriptedLog([TIMED_OUT, STORED, NO_LEADER])
    held = []
    monkeypatch.setattr(log, "get_master", lambda topic, number: number // 20)
    state = state_for(log)
    value = bytes(1 << 19)
    places = [*((TOPIC, number) for number in range(21)), (Topic("other", UUID(int=2), 1), 0)]
    with monkeypatch.context() as silent:
        silent.setattr(log, "reply", lambda *call: held.append(call))
        sent = [PartitionQueue(state, *place).add(1, None, value, (), len(value)) for place in places]
        await until(lambda: held)
    assert [entry[:2] for entry, _ in held] == places[:8] + places[-2:]
    for call in held:
        log.reply(*call)
    await asyncio.wait_for(asyncio.gather(*sent), 30)
    assert (len(log.records), log.most_in_flight) == (22, 10)


def test_without_idempotence_a_lost_reply_may_store_a_record_twice() -> None:
    log = ScriptedLog([REPLY_LOST])
    [sent] = asyncio.run(deliver(1, state_for(log, enable_idempotence=False)))
    assert log.records == [b"0", b"0"]
    assert sent.offset == 1


async def test_after_the_delivery_timeout_a_record_fails_and_the_next_ones_are_stored() -> None:
    log = ScriptedLog([TIMED_OUT] * 10_000)
    for failed in await deliver(2, state_for(log, delivery_timeout_ms=1)):
        assert isinstance(failed, DeliveryError) and failed.code is ErrorCode.REQUEST_TIMED_OUT
        assert "delivery_timeout_ms" in failed.message
    log.script.clear()
    assert [sent.offset for sent in await deliver(2, state_for(log))] == [0, 1]


async def send_three(queue: PartitionQueue) -> None:
    """Send a, b and c one after another. The log rejects b."""
    await queue.add(1, None, b"a", (), 34)
    with pytest.raises(DeliveryError):
        await queue.add(1, None, b"b", (), 34)
    await queue.add(1, None, b"c", (), 34)


async def test_the_record_after_a_failed_one_is_stored_at_once() -> None:
    log = ScriptedLog([STORED, REJECTED, STORED, REJECTED])
    await send_three(PartitionQueue(state_for(log), TOPIC, 0))
    assert log.records == [b"a", b"c"]


async def test_after_the_last_epoch_the_queue_uses_a_new_producer_id() -> None:
    log = ScriptedLog([STORED, REJECTED])
    queue = PartitionQueue(state_for(log), TOPIC, 0)
    queue._epoch = 32_767
    await send_three(queue)
    assert len(log.producers) == 2 and log.producers[queue._producer_id] == (0, [(0, 0, 1)])


async def test_an_open_batch_is_due_when_it_is_as_old_as_linger_ms() -> None:
    log = ScriptedLog([])
    state = state_for(log, linger_ms=20_000)
    queue = PartitionQueue(state, TOPIC, 0)
    delivery = queue.add(1, None, b"a", (), 34)
    queue.send_due()
    assert log.in_flight == 0

    assert queue.open is not None
    queue.open.deadline -= 20  # as if it had been opened 20 s ago, and its timer had found a batch in flight
    queue.send_due()
    assert log.in_flight == 1
    await delivery


async def test_a_batch_that_cannot_be_encoded_fails_alone() -> None:
    log = ScriptedLog([])
    queue = PartitionQueue(state_for(log), TOPIC, 0)
    await queue.add(1, None, b"a", (), 34)
    with mock.patch.object(Batch, "encode", side_effect=MemoryError), pytest.raises(DeliveryError, match="MemoryError"):
        await queue.add(1, None, b"b", (), 34)
    await queue.add(1, None, b"c", (), 34)
    assert log.records == [b"a", b"c"]


@pytest.mark.virtual_time
async def test_a_producer_id_is_requested_again_after_an_outage_but_not_after_a_refusal() -> None:
    outage = KafkaError(ErrorCode.REQUEST_TIMED_OUT, "No reply.")
    refusal = KafkaError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "No permission.")
    log = ScriptedLog([])
    state: Any = state_for(log)
    renew = mock.AsyncMock(side_effect=[outage, refusal])
    state.engine.producer_ids = SimpleNamespace(take=lambda *_: None, renew=renew)
    with pytest.raises(DeliveryError, match="No permission"):
        await PartitionQueue(state, TOPIC, 0).add(1, None, b"a", (), 34)
    assert log.records == []

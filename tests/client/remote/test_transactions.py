"""Lost requests and responses, with a worker and with Apache Kafka: what a client reports is what the log has."""

import asyncio
import random
from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import pytest

from redbroker import Aborted, Consumer, Producer, RedBroker
from redbroker.base.errors import KafkaError
from redbroker.client.remote.channel import Channel
from tests.support.reading import values
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.whole_log import read_all
from tests.support.worker_process import WorkerProcess


@pytest.fixture(scope="module", params=["worker", pytest.param("kafka", marks=pytest.mark.matrix)])
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "kafka":
        yield f"kafka://{request.getfixturevalue('open_kafka')}"
    else:
        with Server() as storage, WorkerProcess(storage.url) as worker:
            yield f"kafka://127.0.0.1:{worker.wait_ready()}"


def lose(monkeypatch: pytest.MonkeyPatch, what: Callable[[str], str | None]) -> None:
    """`what` gets the name of an API, and returns "request" or "response" to lose that."""
    ask = Channel.ask

    async def unreliable(self: Channel, name: str, /, *limit: float, **fields: Any) -> Any:
        lost = what(name)
        response = lost == "request" or await ask(self, name, *limit, **fields)
        if lost:
            self.close()
            raise EOFError
        return response

    monkeypatch.setattr(Channel, "ask", unreliable)


async def stored(url: str, topic: str) -> list[bytes]:
    """What librdkafka reads, once a last record shows that all transactions have their markers."""
    async with Producer(url) as producer, Consumer(topic, storage=url, auto_offset_reset="earliest") as consumer:
        await producer.send(topic, b"last", partition=0)
        while await values(consumer, 1) != [b"last"]:
            pass
    return [each[3] for each in read_all(int(url.rpartition(":")[2]), topic).records[topic, 0][:-1]]


@pytest.mark.slow
@pytest.mark.parametrize("count", quick_and_long(25, 60))
async def test_each_record_has_one_result_in_order(url: str, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(url)
    name = uuid4().hex
    draws = random.Random(1)
    results = []
    source, sink = (app.topic(f"{name}.{each}", value=int, partitions=1) for each in ("in", "out"))

    @source.subscribe(group=name, exactly_once=True, to=sink.name)
    async def copy(number: int) -> int:
        return number

    @sink.subscribe(group=f"{name}.reader")
    async def note(number: int) -> None:
        results.append(number)

    async with app:
        lose(monkeypatch, lambda api: draws.choice(["request", "response", *[None] * 10]))
        for number in range(count):
            await source.send(number)
            await asyncio.sleep(0.02)
        await until(lambda: count - 1 in results, 90)
        monkeypatch.undo()
    assert await stored(url, sink.name) == [b"%d" % number for number in range(count)]


@pytest.mark.parametrize("lost", ["request", "response"])
async def test_a_commit_without_a_response_is_settled_before_the_next_transaction(
    url: str, lost: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = uuid4().hex
    async with Producer(url) as producer:
        lose(monkeypatch, lambda api: lost if api == "end_txn" else None)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit, producer.transaction() as transaction:
                await transaction.send(topic, b"1", partition=0)
                limit.reschedule(asyncio.get_running_loop().time() + 0.3)
        monkeypatch.undo()
        assert await producer.sessions.get().was_committed()
        async with producer.transaction() as transaction:
            transaction.send(topic, b"2", partition=0)
    assert await stored(url, topic) == [b"1", b"2"]


@pytest.mark.slow
async def test_a_commit_that_arrives_after_the_time_out_is_aborted(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = uuid4().hex
    async with Producer(url, transaction_timeout_ms=2_000) as producer:
        await producer.send(topic, b"0", partition=0)
        with pytest.raises(Aborted):
            async with producer.transaction() as transaction:
                await transaction.send(topic, b"1", partition=0)
                reading = asyncio.create_task(stored(url, topic))  # it waits for the end of the transaction
                lose(monkeypatch, lambda api: "request" if api == "end_txn" and not reading.done() else None)
        async with producer.transaction() as transaction:
            transaction.send(topic, b"2", partition=0)
    assert await stored(url, topic) == [b"0", b"last", b"2"]


@pytest.mark.slow
async def test_a_fenced_producer_does_not_deny_a_commit_whose_response_was_lost(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = uuid4().hex

    async def fence() -> None:
        assert await stored(url, topic) == [b"1"]
        async with Producer(url, transactional_id=topic) as other, other.transaction():
            pass

    async with Producer(url, transactional_id=topic) as producer:
        with pytest.raises(KafkaError, match="may be committed or not"):
            async with producer.transaction() as transaction:
                await transaction.send(topic, b"1", partition=0)
                fencing = asyncio.create_task(fence())
                lose(monkeypatch, lambda api: "response" if api == "end_txn" and not fencing.done() else None)
    await fencing

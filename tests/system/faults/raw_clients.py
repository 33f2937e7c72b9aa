"""Clients that send Kafka's requests themselves: a writer with the second protocol, and one that reads stable offsets.

No Kafka client for Python speaks the second protocol of transactions (KIP-890). With it, a Produce request adds its
partitions to the transaction, and each end of a transaction returns a new epoch.
"""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import Api, end_txn, init_producer_id, list_groups, list_offsets, offset_fetch, produce
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from tests.support.raw import framed
from tests.support.worker import a_batch, request_frame, response_of
from tests.system.faults.history import payload
from tests.system.faults.place import ABORTED_EVERY, DELIVERY_S, RETRY_S, SPREAD, TRANSACTION_TIMEOUT_S, Place

REQUEST_S = 5.0
PROBE_S = 0.25
LATEST = -1
READ_COMMITTED = 1

ProduceTopic = produce.API.request.struct("topic_data")
ProducePart = produce.API.request.struct("topic_data.partition_data")
OffsetsTopic = list_offsets.API.request.struct("topics")
OffsetsPart = list_offsets.API.request.struct("topics.partitions")


class Connection:
    """A connection to one worker, with one request at a time. `number` counts how often it was opened."""

    def __init__(self, address: str) -> None:
        self.host, _, self.port = address.rpartition(":")
        self.number = 0
        self._correlation_ids = itertools.count()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def ask(self, api: Api, version: int, **fields: Any) -> Any:
        """Return the response. Raises OSError or EOFError, also if there is none in time: then it connects again."""
        try:
            async with asyncio.timeout(REQUEST_S):
                if self._streams is None:
                    self.number += 1
                    self._streams = await asyncio.open_connection(self.host, self.port)
                reader, writer = self._streams
                writer.write(framed(request_frame(api, version, next(self._correlation_ids), **fields)))
                frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
                return response_of(api, version, frame[4:])
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close it without waiting."""
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None


class Producer:
    """A transactional producer that uses the workers in turn: each one can serve every request."""

    def __init__(self, bootstrap: str, name: str) -> None:
        self.name = name
        self.now = ProducerEpoch(-1, -1)
        self._workers = itertools.cycle([Connection(address) for address in bootstrap.split(",")])
        self._worker = next(self._workers)

    async def _ask(self, api: Api, version: int, code_of: Callable[[Any], int], **fields: Any) -> Any:
        """Send a request until its error is not retriable; raises this error."""
        deadline = time.monotonic() + DELIVERY_S
        while True:
            try:
                response = await self._worker.ask(api, version, **fields)
                code = ErrorCode(code_of(response))
            except OSError, EOFError:
                code, self._worker = ErrorCode.REQUEST_TIMED_OUT, next(self._workers)
            if not code:
                return response
            if time.monotonic() > deadline or not code.retriable:
                raise KafkaError(code)
            await asyncio.sleep(RETRY_S)

    async def begin(self) -> None:
        """InitProducerId."""
        response = await self._ask(
            init_producer_id.API,
            5,
            lambda response: int(response.error_code),
            transactional_id=self.name,
            transaction_timeout_ms=TRANSACTION_TIMEOUT_S * 1_000,
        )
        self.now = ProducerEpoch(response.producer_id, response.producer_epoch)

    async def write(self, topic: str, values: dict[int, str]) -> dict[int, int]:
        """Write one value to each partition, as the first batches of a transaction. Returns their offsets."""
        offsets: dict[int, int] = {}

        def code_of(response: Any) -> int:
            parts = response.responses[0].partition_responses
            offsets.update({part.index: part.base_offset for part in parts if not part.error_code})
            codes = [ErrorCode(part.error_code) for part in parts if part.error_code]
            return min(codes, key=lambda code: code.retriable, default=0)

        batches = [
            ProducePart(
                partition,
                a_batch(
                    payload(value),
                    producer_id=self.now.id,
                    producer_epoch=self.now.epoch,
                    base_sequence=0,
                    transactional=True,
                    timestamp=int(time.time() * 1_000),
                ),
            )
            for partition, value in values.items()
        ]
        await self._ask(
            produce.API,
            12,
            code_of,
            transactional_id=self.name,
            acks=-1,
            timeout_ms=3_000,
            topic_data=[ProduceTopic(name=topic, partition_data=batches)],
        )
        return offsets

    async def end(self, *, commit: bool) -> None:
        """EndTxn. Raises PRODUCER_FENCED if the transaction was open for too long, and is aborted."""
        response = await self._ask(
            end_txn.API,
            5,
            lambda response: int(response.error_code),
            transactional_id=self.name,
            producer_id=self.now.id,
            producer_epoch=self.now.epoch,
            committed=commit,
        )
        self.now = ProducerEpoch(response.producer_id, response.producer_epoch)


async def raw_transactions(place: Place) -> None:
    """Write transactions as librdkafka does (`transactional_clients.py`), but with the second protocol."""
    place.writes(acks=-1, idempotent=True, transactional=True)
    producer = Producer(place.bootstrap, place.name)
    turn = 0
    fresh = False
    while not place.stop.is_set():
        turn += 1
        try:
            if not fresh:
                await producer.begin()
            fresh = False
            await one_transaction(place, producer, turn)
            fresh = True
        except KafkaError as error:
            place.history.add("error", "info", error=str(error))
        await asyncio.sleep(SPREAD / place.rate)


async def one_transaction(place: Place, producer: Producer, turn: int) -> None:
    """One transaction, and its lines in the history."""
    partitions = [(turn + index) % place.partitions for index in range(SPREAD)]
    values = {partition: place.next_values(partition)[0] for partition in partitions}
    offsets: dict[int, int] = {}
    outcome = "info"
    commit = turn % ABORTED_EVERY > 0
    try:
        offsets = await producer.write(place.topic, values)
        logs = {place.log(partition): [value] for partition, value in values.items()}
        place.history.add("transaction", "invoke", commit=commit, values=logs)
        await producer.end(commit=commit)
        outcome = "ok" if commit else "fail"
    except KafkaError as error:
        if error.code is ErrorCode.PRODUCER_FENCED:
            outcome = "fail"
        raise
    finally:
        for partition, value in values.items():
            found = [offsets.get(partition)]
            place.history.add("send", outcome, log=place.log(partition), values=[value], offsets=found)


async def abandoned(place: Place) -> None:
    """Begin a transaction that its producer never ends."""
    place.writes(acks=-1, idempotent=True, transactional=True)
    producer = Producer(place.bootstrap, place.name)
    async with asyncio.timeout(REQUEST_S):
        await producer.begin()
        await producer.write(
            place.topic, {partition: place.next_values(partition)[0] for partition in range(place.partitions)}
        )


async def stable_offsets(place: Place) -> None:
    """Read the last stable offset of each partition from each worker, several times per second."""

    async def one(address: str) -> None:
        worker = Connection(address)
        while not place.stop.is_set():
            await asyncio.sleep(PROBE_S)
            try:
                stable = dict(ends(await worker.ask(list_offsets.API, 5, **latest(place, READ_COMMITTED))))
                highest = dict(ends(await worker.ask(list_offsets.API, 5, **latest(place, 0))))
            except OSError, EOFError:
                continue
            for partition in stable.keys() & highest.keys():
                offset, epoch = stable[partition]
                place.history.add(
                    "stable",
                    "ok",
                    worker=f"{address}#{worker.number}",
                    log=place.log(partition),
                    epoch=epoch,
                    stable=offset,
                    high_watermark=highest[partition][0],
                )

    await asyncio.gather(*(one(address) for address in place.bootstrap.split(",")))


async def committed_offsets(place: Place) -> None:
    """Read the committed offsets of all groups several times per second. None may go back."""
    highest: dict[tuple[str, str], int] = defaultdict(int)
    groups: set[str] = set()
    workers = itertools.cycle([Connection(address) for address in place.bootstrap.split(",")])
    while not place.stop.is_set():
        await asyncio.sleep(PROBE_S)
        worker = next(workers)
        try:
            groups |= {each.group_id for each in (await worker.ask(list_groups.API, 4)).groups}  # only one lists them
            found = [(group, await worker.ask(offset_fetch.API, 7, group_id=group, topics=None)) for group in groups]
        except OSError, EOFError:
            continue
        for group, answer in found:
            for topic in answer.topics:
                for part in topic.partitions:
                    key = (group, f"{topic.name}:{part.partition_index}")
                    offset = part.committed_offset
                    if not part.error_code and offset < highest[key]:
                        example = f"{key}: {offset} after {highest[key]}"
                        place.history.add("anomaly", "ok", name="committed-back", example=example)
                    highest[key] = max(highest[key], offset)
        if highest:
            place.history.add("ready", "ok")


def latest(place: Place, isolation: int) -> dict[str, Any]:
    """The fields of ListOffsets for the end of every partition."""
    parts = [OffsetsPart(partition, timestamp=LATEST) for partition in range(place.partitions)]
    return {"replica_id": -1, "isolation_level": isolation, "topics": [OffsetsTopic(place.topic, parts)]}


def ends(response: Any) -> Iterable[tuple[int, tuple[int, int]]]:
    """Partition, offset and leader epoch."""
    for part in response.topics[0].partitions:
        if not part.error_code:
            yield part.partition_index, (part.offset, part.leader_epoch)

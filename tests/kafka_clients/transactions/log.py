"""Scenes with records: what a partition accepts, and what readers receive."""

import time
import uuid
from typing import Any

from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.kafka_clients.transactions.producer import Producer, error_name
from tests.kafka_clients.transactions.stage import EPOCHS, OTHER_ID, STATES, Cells, Stage, after, scene
from tests.support.requests import error_codes

READ_UNCOMMITTED = 0
READ_COMMITTED = 1
IDS_SINCE = 13


def batch(producer: Producer, sequence: int, count: int = 1, **changes: Any) -> bytes:
    """Return a batch of the producer's transaction."""
    fields = {"producer_id": producer.id, "producer_epoch": producer.epoch, "transactional": True} | changes
    now_ms = int(time.time() * 1000)
    return build_batch([Record(i, now_ms, b"k", b"v") for i in range(count)], base_sequence=sequence, **fields)


def produce_cells(stage: Stage, version: int) -> Cells:
    """Return the cells of Produce. Partition 0 is in the transaction if there is one, partition 1 is not."""
    protocol = 2 if version >= 12 else 1

    async def send(producer: Producer, name: str | None, *batches: tuple[int, bytes], missing: bool = False) -> str:
        topic = {"topic_id": uuid.uuid4() if missing else stage.topic_id} if version >= IDS_SINCE else {}
        topic |= {} if version >= IDS_SINCE else {"name": "missing" if missing else stage.topic}
        parts = [{"index": index, "records": records} for index, records in batches]
        response = await stage.ask(
            "Produce",
            version,
            transactional_id=name,
            acks=-1,
            timeout_ms=10_000,
            topic_data=[topic | {"partition_data": parts}],
        )
        [topic_result] = response.responses
        parts_by_index = sorted(topic_result.partition_responses, key=lambda part: part.index)
        return ", ".join(error_name(part.error_code) for part in parts_by_index)

    async def cell(
        state: str = "Ongoing",
        partition: int = 0,
        sequence: int | None = None,
        name: Any = 0,
        missing: bool = False,
        **changes: Any,
    ) -> str:
        producer = await stage.in_state(state, protocol)
        changes = {
            name: getattr(producer, name.removeprefix("producer_")) + value if name.startswith("producer_") else value
            for name, value in changes.items()
        }
        records = batch(producer, producer.sequence if sequence is None else sequence, **changes)
        named = producer.name if name == 0 else name
        return await send(producer, named, (partition, records), missing=missing) + await after(producer)

    async def several(*kinds: str) -> str:
        """Write to several partitions in one request: in the transaction (0), added or not (1, 2), or plain."""
        producer = await stage.in_state("Ongoing", protocol)
        parts = [
            (index, batch(producer, producer.sequence if index == 0 else 0, transactional=kind != "plain"))
            for index, kind in enumerate(kinds)
        ]
        return await send(producer, producer.name, *parts) + await after(producer)

    async def again(end: str) -> str:
        """Send a batch, perhaps end the transaction, and send the same bytes again."""
        producer = await stage.in_state("Ongoing", protocol)
        records = batch(producer, producer.sequence)
        first = await send(producer, producer.name, (0, records))
        if end:
            await producer.end(end == "commit")
        return f"{first}, {await send(producer, producer.name, (0, records))}{await after(producer)}"

    async def continued(sequence: int) -> str:
        """Send the first batch of the next transaction."""
        producer = await stage.in_state("committed", protocol)
        if protocol == 1:
            await producer.add()
        return await send(producer, producer.name, (0, batch(producer, sequence))) + await after(producer)

    async def new_partition(sequence: int) -> str:
        """Send the first batch to a partition."""
        producer = await stage.in_state("Ongoing", protocol)
        if protocol == 1:
            await producer.add(1)
        return await send(producer, producer.name, (1, batch(producer, sequence))) + await after(producer)

    plain = {"transactional": False}
    stateless = {"producer_id": -1, "producer_epoch": -1}

    async def without_producer(name: bool) -> str:
        """Send a batch without a producer id while the transaction is open."""
        producer = await stage.in_state("Ongoing", protocol)
        records = batch(producer, -1, transactional=False, **stateless)
        return await send(producer, producer.name if name else None, (0, records)) + await after(producer)

    async def idempotent(version_of_init: int = 5) -> str:
        """Send a transactional batch with a producer id that belongs to no transactional id."""
        producer = stage.producer(protocol)
        response = await stage.ask("InitProducerId", version_of_init, transactional_id=None)
        producer.id = response.producer_id
        producer.epoch = response.producer_epoch
        return await send(producer, producer.name, (0, batch(producer, 0)))

    return {
        **{f"{state}, partition 0": cell(state) for state in STATES},
        "partition not in the transaction": cell(partition=1, sequence=0),
        **{name: cell(producer_epoch=change["epoch"]) for name, change in EPOCHS.items() if change["epoch"]},
        "other producer id": cell(producer_id=OTHER_ID, sequence=0),
        "unknown transactional id": cell(name="unknown"),
        "unknown transactional id, other partition": cell(name="unknown", partition=1, sequence=0),
        "empty transactional id, other partition": cell(name="", partition=1, sequence=0),
        "no transactional id": cell(name=None),
        "no transactional id, partition not in the transaction": cell(name=None, partition=1, sequence=0),
        "plain batch": cell(**plain),
        "plain batch, no transactional id": cell(name=None, **plain),
        "plain batch, no transactional id, other partition": cell(name=None, partition=1, sequence=0, **plain),
        "plain batch, Empty": cell("Empty", **plain),
        "plain batch, Empty, no transactional id": cell("Empty", name=None, **plain),
        "plain batch, committed": cell("committed", **plain),
        "plain batch, committed, no transactional id": cell("committed", name=None, **plain),
        "plain batch, no producer": without_producer(True),
        "plain batch, no producer and no transactional id": without_producer(False),
        "idempotent producer": idempotent(),
        "control batch": cell(control=True),
        "sequence repeated": cell(sequence=0),
        "sequence skipped": cell(sequence=7),
        "sequence 5 in a new partition": new_partition(5),
        "unknown topic": cell(missing=True),
        "unknown partition": cell(partition=9),
        "two partitions, one not added": several("added", "not added"),
        "two partitions, one plain": several("added", "plain"),
        "same batch twice": again(""),
        "same batch after the commit": again("commit"),
        "same batch after the abort": again("abort"),
        "next transaction, sequence 0": continued(0),
        "next transaction, sequence 1": continued(1),
        "next transaction, sequence 2": continued(2),
    }


@scene("Produce v9")
def produce_v9(stage: Stage) -> Cells:
    return produce_cells(stage, 9)


@scene("Produce v11")
def produce_v11(stage: Stage) -> Cells:
    return produce_cells(stage, 11)


@scene("Produce v13")
def produce_v13(stage: Stage) -> Cells:
    return produce_cells(stage, 13)


NAMES = "ab"
STEP_MS = 1_000


class Partition:
    """One partition with the producers a and b, and what readers see of them."""

    def __init__(self, stage: Stage, protocol: int) -> None:
        self.stage = stage
        self.producers = {name: stage.producer(protocol) for name in NAMES}
        self.topic = ""
        self.start_ms = int(time.time() * 1000) - 100 * STEP_MS
        self.written = 0

    async def play(self, steps: str) -> str:
        """Run the steps, and return what the reading ones have found."""
        self.topic = await self.stage.new_topic()
        found = []
        for step in steps.split(", "):
            name, *words = step.split()
            if name in self.producers:
                producer = self.producers[name]
                producer.topic = self.topic
                if producer.id < 0:
                    await producer.init()
                await self._write(producer, *words)
            elif name == "plain":
                await self._write(None)
            else:
                found.append(await getattr(self, name)(*words))
        return "\n".join(found)

    async def _write(self, producer: Producer | None, word: str = "1") -> None:
        """Write so many records with the producer, or without one, or end its transaction."""
        if producer and not word.isdecimal():
            await producer.end(word == "commit")
            return
        if producer and producer.protocol == 1:
            await producer.add()
        now_ms = self.start_ms + self.written * STEP_MS
        records = [Record(i, now_ms + i * STEP_MS, b"k", b"v") for i in range(int(word))]
        fields: dict[str, Any] = {}
        if producer:
            fields = {"producer_id": producer.id, "producer_epoch": producer.epoch, "transactional": True}
            fields["base_sequence"] = producer.sequence
            producer.sequence += len(records)
        self.written += len(records)
        response = await self.stage.ask(
            "Produce",
            11 if producer and producer.protocol == 1 else 12,
            transactional_id=producer and producer.name,
            acks=-1,
            timeout_ms=10_000,
            topic_data=[
                {"name": self.topic, "partition_data": [{"index": 0, "records": build_batch(records, **fields)}]}
            ],
        )
        assert not any(error_codes(response)), response

    def _name(self, producer_id: int) -> str:
        return next((name for name, each in self.producers.items() if each.id == producer_id >= 0), "plain")

    async def read(self, level: str, offset: str = "0", nbytes: str = "1000000") -> str:
        """Fetch with an isolation level, and describe the response."""
        partition = {"partition": 0, "fetch_offset": int(offset), "partition_max_bytes": int(nbytes)}
        response = await self.stage.ask(
            "Fetch",
            12,
            max_wait_ms=0,
            min_bytes=0,
            max_bytes=int(nbytes),
            isolation_level=READ_COMMITTED if level == "committed" else READ_UNCOMMITTED,
            topics=[{"topic": self.topic, "partitions": [partition]}],
        )
        part = response.responses[0].partitions[0]
        if part.error_code:
            return error_name(part.error_code)
        data = bytes(part.records or b"")
        batches = []
        end = 0
        while len(data) > 61 and (header := read_header(data)).nbytes <= len(data):
            batches.append(self._batch(header, data[: header.nbytes]))
            end = header.base_offset + header.last_offset_delta + 1
            data = data[header.nbytes :]
        listed = "null"
        if part.aborted_transactions is not None:  # Kafka also lists some that begin later
            found = sorted((each.first_offset, each.producer_id) for each in part.aborted_transactions)
            listed = " ".join(f"{first}{self._name(each)}" for first, each in found if first < end) or "none"
        return (
            f"{' '.join(batches) or 'nothing'}, stable {part.last_stable_offset}, end {part.high_watermark}, aborted"
            f" {listed}"
        )

    def _batch(self, header: Any, data: bytes) -> str:
        """Return the first offset and the producer of a batch. Markers have their type and epoch, too."""
        text = f"{header.base_offset}{self._name(header.producer_id)}"
        if header.control:
            [record] = iter_records(data)
            assert record.key is not None
            text += "-commit" if record.key[3] else "-abort"
        return text

    async def markers(self) -> str:
        """Return all fields of the markers."""
        partition = {"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20}
        response = await self.stage.ask(
            "Fetch", 12, max_bytes=1 << 20, topics=[{"topic": self.topic, "partitions": [partition]}]
        )
        data = bytes(response.responses[0].partitions[0].records)
        found = []
        while data:
            header = read_header(data)
            if header.control:
                [record] = iter_records(data[: header.nbytes])
                epoch = header.producer_epoch - self.producers[self._name(header.producer_id)].epoch
                found.append(
                    f"attributes {header.attributes:#x} epoch {epoch:+} sequence {header.base_sequence}"
                    f" count {header.count} key {(record.key or b'').hex()} value {(record.value or b'').hex()}"
                )
            data = data[header.nbytes :]
        return ", ".join(found)

    async def offsets(self, level: str) -> str:
        """Ask for offsets: by special time-stamps, and by the time of each record."""
        times = {"latest": -1, "earliest": -2, "largest": -3}
        times |= {f"time {number}": self.start_ms + number * STEP_MS for number in range(self.written)}
        found = []
        for name, timestamp in times.items():
            partition = {"partition_index": 0, "timestamp": timestamp}
            response = await self.stage.ask(
                "ListOffsets",
                7,
                replica_id=-1,
                isolation_level=READ_COMMITTED if level == "committed" else 0,
                topics=[{"name": self.topic, "partitions": [partition]}],
            )
            part = response.topics[0].partitions[0]
            found.append(f"{name} {error_name(part.error_code) if part.error_code else part.offset}")
        return ", ".join(found)

    async def producing(self) -> str:
        """Return what DescribeProducers lists."""
        response = await self.stage.ask("DescribeProducers", 0, topics=[{"name": self.topic, "partition_indexes": [0]}])
        found = []
        for each in response.topics[0].partitions[0].active_producers:
            name = self._name(each.producer_id)
            found.append(
                f"{name} epoch {each.producer_epoch - self.producers[name].epoch:+} sequence {each.last_sequence}"
                f" start {each.current_txn_start_offset}"
            )
        return ", ".join(sorted(found))

    async def delete(self, offset: str) -> str:
        """Delete the records before an offset."""
        partition = {"partition_index": 0, "offset": int(offset)}
        topics = [{"name": self.topic, "partitions": [partition]}]
        response = await self.stage.ask("DeleteRecords", 2, topics=topics, timeout_ms=10_000)
        return f"deleted {error_name(response.topics[0].partitions[0].error_code)}"

    async def mark(
        self,
        name: str,
        result: str,
        epoch: str = "0",
        version: str = "2",
        level: str = "2",
        topic: str = "",
        partition: str = "0",
    ) -> str:
        """Write a marker as kafka-transactions.sh does."""
        producer = self.producers[name]
        response = await self.stage.ask(
            "WriteTxnMarkers",
            int(version),
            markers=[
                {
                    "producer_id": producer.id,
                    "producer_epoch": producer.epoch + int(epoch),
                    "transaction_result": result == "commit",
                    "coordinator_epoch": 0,
                    "transaction_version": int(level),
                    "topics": [{"name": topic or self.topic, "partition_indexes": [int(partition)]}],
                }
            ],
        )
        return error_name(response.markers[0].topics[0].partitions[0].error_code)


def partition_cells(stage: Stage, protocol: int, *scripts: str) -> Cells:
    """Return a cell for each list of steps."""
    return {steps: Partition(stage, protocol).play(steps) for steps in scripts}


READS = (
    "a 2, read committed, read uncommitted, a commit, read committed, read uncommitted",
    "a 2, a abort, read committed, read uncommitted",
    "a 1, plain, b 1, read committed, b abort, read committed, a commit, read committed",
    "a 1, b 1, a 1, b abort, a abort, read committed, read committed 1, read committed 2, read committed 3,"
    " read committed 4, read committed 5",
    "a 1, a abort, a 1, a commit, a 1, a abort, read committed, read committed 2, read committed 4",
    "a 1, a abort, b 1, read committed, read committed 2, read committed 3, read committed 4",
    "a 3, plain, read committed, a abort, read committed 1, read committed 0 1, read uncommitted 0 1",
    "a 1, b 1, b abort, read committed, a commit, read committed 0 1, read committed",
    "plain, a 1, delete 2, read committed 2, plain, read committed 2, a abort, read committed 2",
)


@scene("Fetch after EndTxn v4")
def fetch_v4(stage: Stage) -> Cells:
    return partition_cells(stage, 1, *READS, "a 1, a commit, a 1, a abort, markers")


@scene("Fetch after EndTxn v5")
def fetch_v5(stage: Stage) -> Cells:
    return partition_cells(stage, 2, *READS, "a 1, a commit, a 1, a abort, markers")


@scene("ListOffsets")
def offsets(stage: Stage) -> Cells:
    return partition_cells(
        stage,
        2,
        "plain, a 1, plain, offsets committed, offsets uncommitted, a abort, offsets committed, offsets uncommitted",
        "a 1, offsets committed, offsets uncommitted, a commit, offsets committed, offsets uncommitted",
    )


@scene("DescribeProducers")
def producers(stage: Stage) -> Cells:
    steps = "a 2, b 1, producing, a commit, b abort, producing, a 1, producing"
    return {f"EndTxn v{version}": Partition(stage, protocol).play(steps) for protocol, version in ((1, 4), (2, 5))}


@scene("WriteTxnMarkers")
def markers(stage: Stage) -> Cells:
    ends = "read committed"
    requests = {
        **{
            f"abort, epoch {epoch}, v{version}": f"mark a abort {epoch} {version}"
            for epoch in (-1, 0, 1)
            for version in (1, 2)
        },
        **{
            f"commit, epoch {epoch}, transaction version {level}": f"mark a commit {epoch} 2 {level}"
            for epoch in (0, 1)
            for level in (0, 1, 2)
        },
        "abort, unknown topic": "mark a abort 0 2 2 missing",
        "abort, unknown partition": f"mark a abort 0 2 2 {stage.topic} 9",
    }
    return {
        **{name: Partition(stage, 1).play(f"a 1, a abort, a 1, {steps}, {ends}") for name, steps in requests.items()},
        "no open transaction": Partition(stage, 1).play(f"a 1, a abort, mark a abort, {ends}"),
        "then EndTxn commits": Partition(stage, 1).play(f"a 1, mark a abort 0 1, {ends}, a commit, {ends}"),
    }

"""A transactional producer that sends single requests, and brings its transactional id into any state."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.wire.records import Record, build_batch
from tests.support.requests import error_codes
from tests.support.wire_client import WireClient

WAIT_S = 25
"""Kafka looks for transactions that are too old every 10 s."""
PAUSE_S = 0.02
CONCURRENT = ErrorCode.CONCURRENT_TRANSACTIONS
PASSING = {
    ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE,
    ErrorCode.NOT_COORDINATOR,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ErrorCode.UNKNOWN_TOPIC_ID,
    ErrorCode.NOT_LEADER_OR_FOLLOWER,
    ErrorCode.CONCURRENT_TRANSACTIONS,
    ErrorCode.NOT_ENOUGH_REPLICAS,
}
"""Errors that a server returns during its start, after a topic was created, or while a transaction ends."""


def error_name(code: int) -> str:
    """Return Kafka's name of an error code."""
    return ErrorCode(code).name if code in set(ErrorCode) else f"error {code}"


async def until(question: Callable[[], Awaitable[Any]], pause_s: float = PAUSE_S) -> Any:
    """Repeat a question until its answer is true, and return the answer."""
    deadline = time.monotonic() + WAIT_S
    while not (answer := await question()):
        assert time.monotonic() < deadline, "the expected state did not come"
        await asyncio.sleep(pause_s)
    return answer


async def wait_for_coordinators(client: WireClient) -> None:
    """Wait until groups and transactional ids can be used. Kafka prepares them at the first FindCoordinator."""

    async def ask() -> bool:
        found = [await client.ask("FindCoordinator", 4, key_type=kind, coordinator_keys=["any"]) for kind in (0, 1)]
        return not any(each.coordinators[0].error_code for each in found)

    await until(ask)


async def create_topic(client: WireClient, name: str, partitions: int) -> Any:
    """Create a topic, and wait until all partitions have a leader. Return the topic id."""
    topic = {"name": name, "num_partitions": partitions, "replication_factor": -1}
    created = await client.ask("CreateTopics", 7, topics=[topic], timeout_ms=10_000)
    assert not created.topics[0].error_code, created.topics[0]
    asked = [{"partition_index": each, "timestamp": -1} for each in range(partitions)]

    async def ask() -> bool:
        found = await client.ask("ListOffsets", 7, replica_id=-1, topics=[{"name": name, "partitions": asked}])
        return not any(error_codes(found))

    await until(ask)
    return created.topics[0].topic_id


class Producer:
    """A producer with a transactional id. `protocol` 1 adds partitions by request; 2 is KIP-890."""

    def __init__(self, client: WireClient, name: str, topic: str, protocol: int = 1) -> None:
        self.client = client
        self.name = name
        self.topic = topic
        self.protocol = protocol
        self.id = -1
        self.epoch = -1
        self.sequence = 0

    async def init(self, *, timeout_ms: int = 60_000, resume: bool = False) -> None:
        """Get an epoch, or the next one. With `resume`, the request contains the present one (KIP-360)."""
        known = {"producer_id": self.id, "producer_epoch": self.epoch} if resume else {}

        async def ask() -> Any:
            response = await self.client.ask(
                "InitProducerId", 5, transactional_id=self.name, transaction_timeout_ms=timeout_ms, **known
            )
            return response.error_code not in PASSING and response

        response = await until(ask)
        assert not response.error_code, error_name(response.error_code)
        self.id = response.producer_id
        self.epoch = response.producer_epoch
        self.sequence = 0

    async def write(self, partition: int = 0, topic: str | None = None) -> None:
        """Write one record in the transaction. It begins if there is none."""
        topic = topic or self.topic
        if self.protocol == 1:
            await self.add(partition, topic)

        async def ask() -> Any:
            code = await self.produce(partition, topic=topic, sequence=self.sequence)
            return code not in PASSING and error_name(code)

        assert (answer := await until(ask)) == "NONE", answer
        self.sequence += 1

    async def add(self, partition: int = 0, topic: str | None = None) -> None:
        """Add a partition to the transaction. It begins if there is none."""

        async def ask() -> Any:
            response = await self.client.ask(
                "AddPartitionsToTxn",
                3,
                v3_and_below_transactional_id=self.name,
                v3_and_below_producer_id=self.id,
                v3_and_below_producer_epoch=self.epoch,
                v3_and_below_topics=[{"name": topic or self.topic, "partitions": [partition]}],
            )
            code = response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
            return code not in PASSING and error_name(code)

        assert (answer := await until(ask)) == "NONE", answer

    async def produce(
        self, partition: int = 0, *, topic: str | None = None, version: int = 0, sequence: int = 0, **changes: Any
    ) -> int:
        """Send one batch, and return the error code."""
        fields = {"producer_id": self.id, "producer_epoch": self.epoch, "transactional": True} | changes
        named = fields.pop("transactional_id", self.name)
        records = build_batch([Record(0, int(time.time() * 1000), b"k", b"v")], base_sequence=sequence, **fields)
        response = await self.client.ask(
            "Produce",
            version or (11 if self.protocol == 1 else 12),
            transactional_id=named,
            acks=-1,
            timeout_ms=10_000,
            topic_data=[{"name": topic or self.topic, "partition_data": [{"index": partition, "records": records}]}],
        )
        code: int = response.responses[0].partition_responses[0].error_code
        return code

    async def end(self, committed: bool) -> None:
        """Commit or abort, and wait until the transaction has ended everywhere."""

        async def ask() -> Any:
            response = await self.client.ask(
                "EndTxn",
                4 if self.protocol == 1 else 5,
                transactional_id=self.name,
                producer_id=self.id,
                producer_epoch=self.epoch,
                committed=committed,
            )
            return response.error_code not in PASSING and response

        response = await until(ask)
        assert not response.error_code, error_name(response.error_code)
        if self.protocol == 2:
            self.id = response.producer_id
            self.epoch = response.producer_epoch
            self.sequence = 0
        await self.settled()

    async def described(self) -> Any:
        """Return the description of the transactional id."""
        response = await self.client.ask("DescribeTransactions", 0, transactional_ids=[self.name])
        return response.transaction_states[0]

    async def settled(self) -> Any:
        """Wait until no transaction is between its decision and its end. Return the description."""

        async def ask() -> Any:
            state = await self.described()
            return not state.transaction_state.startswith("Prepare") and state

        return await until(ask)

    async def reaches(self, state: str) -> None:
        """Wait until the transactional id has this state."""

        async def ask() -> bool:
            return bool((await self.described()).transaction_state == state)

        await until(ask, pause_s=0.3)
